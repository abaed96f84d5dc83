//! Creates a collection from its [template](flotilla_model::template), before its first write.

use flotilla_model::Violation;
use flotilla_model::ids::Epoch;
use flotilla_model::template::is_template;
use flotilla_proto::api_error::invalid;
use flotilla_proto::shard;
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::request::scope::{RequestTarget, Scope, ScopedRequest};
use crate::request::tenant::TenantIdentity;

impl Router {
    /// Prepares the collection of an authorized request that adds records. The write itself reports a missing
    /// collection without a template.
    pub(crate) async fn create_if_missing(
        &self,
        scope: &Scope,
        request: &dyn ScopedRequest,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let name = match request.target() {
            RequestTarget::Collection(name) if request.adds_records() => name,
            _ => return Ok(()),
        };
        if !is_template(name) && self.placement.map().is_some_and(|map| map.resolve(name).is_some()) {
            return Ok(());
        }
        Box::pin(self.create_from_template(scope, name, deadline)).await
    }

    async fn create_from_template(
        &self,
        scope: &Scope,
        name: &str,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let map = self.placement.wait_for_map(deadline).await?;
        if is_template(name) {
            let reason = "a template has no records: write to a name that matches its pattern";
            return Err(invalid(Violation::new("collection", reason)));
        }
        if map.template_of(name).is_none() {
            return Ok(());
        }
        let tenancy = scope.member().map(TenantIdentity::tenancy);
        let request = shard::CreateRequest { spec: None, tenancy, from_template: name.to_owned() };
        let response = self.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(create)).await?;
        self.placement.wait_for(Epoch(response.collection.unwrap_or_default().epoch), deadline).await
    }
}
