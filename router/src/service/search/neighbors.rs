//! Accepts a request for neighbors. Each of its two sides passes the checks of a scan.

use std::sync::Arc;

use flotilla_proto::api_error::invalid;
use flotilla_proto::v1;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::records::read::scan::neighbors::{self, NeighborOptions};
use crate::request::scope::Scope;
use crate::service::decode::accept;

fn linearizable(read: &v1::ReadOptions) -> v1::ReadOptions {
    v1::ReadOptions { preference: read.preference, partial: read.partial, ..Default::default() }
}

pub(super) async fn start(
    router: &Arc<Router>,
    scope: &Scope,
    message: v1::NeighborsRequest,
    deadline: Deadline,
) -> Result<BoxStream<'static, Result<v1::NeighborsResponse, Status>>, Status> {
    let options = NeighborOptions::new(&message);
    let v1::NeighborsRequest { collection, filter, among, read, .. } = message;
    let scan = |name: &str, filter| {
        let name = if name.is_empty() { &collection } else { name };
        // Clients send only the commit tokens of `collection`. A linearizable read needs none.
        let read = if name == collection { read.clone() } else { read.as_ref().map(linearizable) };
        let mut scan = v1::ScanRequest { collection: name.to_owned(), filter, read, ..Default::default() };
        scope.authorize(&mut scan).map(|()| scan)
    };
    let records = scan("", filter)?;
    let among = among.map(|among| scan(&among.collection, among.filter)).transpose()?;
    scope.label_request("neighbors", &records);
    router.enter_tenant(scope, deadline).await?;
    let (records, memory) = accept(records, scope.restriction())?;
    let (among, among_memory) = among.map(|among| accept(among, scope.restriction())).transpose()?.unzip();
    if let Some(position) = records.read.postgres_lsn {
        router.await_position(&records.collection, position, deadline).await?;
    }
    let sides = [records].into_iter().chain(among).collect();
    let responses = neighbors::stream(router.clone(), sides, options.map_err(invalid)?).await?;
    let scope = scope.clone();
    Ok(Box::pin(responses.map(move |response| {
        let _memory = (&memory, &among_memory);
        response.map_err(|status| scope.localize_status(status))
    })))
}
