//! Operations on collections. The router checks the request, the meta group applies it, and the router waits
//! for the new placement map before it responds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::fulltext::Tokenizer;
use flotilla_model::history::{is_hidden, split_moment};
use flotilla_model::ids::Epoch;
use flotilla_model::limits::{ANALYZED_BYTES_MAX, EF_MAX, NAME_BYTES_MAX};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::schema::{CollectionChange, HISTORY_ANNOTATION};
use flotilla_model::schema::{FieldType, TextField, TextSettings, check_max, check_name, check_path};
use flotilla_model::template::is_template;
use flotilla_port::budget::RequestAccount;
use flotilla_port::schedule;
use flotilla_proto::access::Right;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{
    alias_changes_from_wire, collection_change_from_wire, collection_to_wire, spec_from_wire,
};
use flotilla_proto::v1::alias_change::Action;
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use itertools::Itertools as _;
use prost::Message as _;
use tonic::{Code, Status};

use super::moments::SchemaAuthor;
use super::{branches, existing, lineage, moments, snapshots};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::nodes::placement::PinnedPlacement;
use crate::request::embedding::record_models;
use crate::request::moment_queue::MomentCause;
use crate::request::restriction::hide_in_schema;
use crate::request::scope::Scope;
use crate::request::scope::check_writable;

/// Number of collections that record a change at the same time.
const CONCURRENT_RECORDS_MAX: usize = 16;
/// How long a router waits for its map to contain a collection that exists in the meta group.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Creates a collection. With `tenancy`, a tenant owns it.
pub(crate) async fn create(
    router: &Router,
    request: v1::CreateCollectionRequest,
    tenancy: Option<v1::Tenancy>,
    deadline: Deadline,
) -> Result<v1::CreateCollectionResponse, Status> {
    let mut spec = request.spec.ok_or_else(|| Violation::new("spec", "is missing")).map_err(invalid)?;
    check_writable("spec.name", &spec.name)?;
    if tenancy.is_none() && !is_template(&spec.name) {
        // Only the name of a tenant's collection contains the tenant as a prefix.
        check_name("spec.name", &spec.name).map_err(invalid)?;
    }
    let wanted = request.exist_ok.then(|| spec.clone());
    // A creation first loads the models, which the server may no longer allow after a change. Without
    // models, the meta group decides, because this router may not know of a deletion yet.
    if request.exist_ok
        && spec
            .vectors
            .values()
            .flat_map(|vector| &vector.embedding)
            .any(|embedding| !embedding.model.is_empty())
        && let Some(found) = router.placement.wait_for_map(deadline).await?.resolve(&spec.name)
    {
        return existing::accept(&spec, collection_to_wire(found));
    }
    record_models(router, "spec.vectors", &mut spec.vectors, deadline).await?;
    let request = shard::CreateRequest { spec: Some(spec.clone()), tenancy, ..Default::default() };
    let spec = spec_from_wire(spec).map_err(invalid)?;
    schedule::prepare(200 * spec.word_list_bytes()).await;
    spec.check().map_err(invalid)?;
    let response = loop {
        let call = router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request.clone(), rpc!(create));
        let (status, wanted) = match (call.await, &wanted) {
            (Err(status), Some(wanted)) if status.code() == Code::AlreadyExists => (status, wanted),
            (result, _) => break result?,
        };
        // The collection can be deleted before this router learns of it. The next attempt then creates it.
        let has_arrived = |map: &PlacementMap| map.resolve(&wanted.name).is_some();
        _ = router.placement.wait_and_refresh(deadline.capped(ARRIVAL_TIMEOUT), has_arrived).await;
        match router.placement.wait_for_map(deadline).await?.resolve(&wanted.name) {
            Some(found) => return existing::accept(wanted, collection_to_wire(found)),
            None if deadline.remaining() < ARRIVAL_TIMEOUT => return Err(status),
            None => {}
        }
    };
    router.placement.wait_for(epoch(response.collection.as_ref()), deadline).await?;
    Ok(response)
}

fn epoch(collection: Option<&v1::Collection>) -> Epoch {
    Epoch(collection.map_or(0, |c| c.epoch))
}

/// Returns a page of the collections that the caller may see, sorted by name.
pub(crate) async fn list(
    router: &Router,
    scope: &Scope,
    request: v1::ListCollectionsRequest,
    deadline: Deadline,
) -> Result<v1::ListCollectionsResponse, Status> {
    check_max("name_contains", "bytes", NAME_BYTES_MAX, request.name_contains.len()).map_err(invalid)?;
    check_max("prefix", "bytes", NAME_BYTES_MAX, request.prefix.len()).map_err(invalid)?;
    // The name can contain a tenant.
    check_max("after", "bytes", 2 * NAME_BYTES_MAX, request.after.len()).map_err(invalid)?;
    let map = router.placement.wait_for_map(deadline).await?;
    let text = request.name_contains.to_ascii_lowercase();
    let limit = [request.page_size, request.limit].into_iter().find(|limit| *limit > 0).unwrap_or(u32::MAX);
    let matches_all =
        scope.can_see_all() && [&text, &request.prefix, &request.after].iter().all(|t| t.is_empty());
    let mut page = Vec::new();
    let mut total = 0;
    let mut has_more = false;
    schedule::prepare(200 * map.collections.len()).await;
    for collection in scope.visible_collections(&map, &request.prefix, &request.after) {
        meter::charge(100);
        if !text.is_empty() && !scope.local_name(&collection.spec.name).to_ascii_lowercase().contains(&text) {
            continue;
        }
        total += 1;
        has_more = page.len() == limit as usize;
        if has_more && (matches_all || request.page_size > 0) {
            total = (map.collections.len() - map.collections.hidden().len()) as u32;
            break;
        }
        if !has_more && total > request.offset {
            page.push(collection);
        }
    }
    let last = page.last().filter(|_| has_more);
    let next_after = last.map_or("", |collection| scope.local_name(&collection.spec.name)).to_owned();
    let mut sizes = BTreeMap::new();
    if request.with_sizes && scope.restriction().is_none() {
        let partitions: Vec<_> = page.iter().flat_map(|c| &c.partitions).collect();
        let reports = router.reports.replicas(&map, &partitions, false, deadline).await;
        sizes
            .extend(page.iter().map(|c| (scope.local_name(&c.spec.name).into(), reports.collection(c).size)));
    }
    let mut aliases = BTreeMap::new();
    let mut collections = Vec::with_capacity(page.len());
    for collection in &page {
        let name = &collection.spec.name;
        aliases.extend(map.aliases.of(name).map(|alias| (alias.clone(), name.clone())));
        let mut message = collection_to_wire(collection);
        if let Some(restriction) = scope.restriction() {
            hide_in_schema(&mut message, restriction);
        }
        // The message takes several times its encoded size.
        let bytes = 4 * message.encoded_len();
        RequestAccount::reserve_for_response(bytes)?;
        meter::charge(2_000 + bytes);
        schedule::prepare(0).await;
        collections.push(message);
    }
    Ok(v1::ListCollectionsResponse {
        collections,
        aliases: scope.visible_aliases(aliases),
        total: if request.page_size > 0 { 0 } else { total },
        next_after,
        sizes,
    })
}

/// Changes the fields, the vectors and the search defaults of a collection.
pub(crate) async fn update(
    router: &Router,
    mut request: v1::UpdateCollectionRequest,
    deadline: Deadline,
) -> Result<v1::UpdateCollectionResponse, Status> {
    check_writable("name", &request.name)?;
    request.add_fields.keys().try_for_each(|path| check_path("add_fields", path)).map_err(invalid)?;
    super::model_change::prepare_vectors(router, &mut request, deadline).await?;
    let change = collection_change_from_wire(request.clone()).map_err(invalid)?;
    if let Some(collection) = router.placement.wait_for_map(deadline).await?.aliases.get(&request.name) {
        request.name.clone_from(collection);
    }
    for (name, ef) in &request.ef_search {
        if *ef == 0 || *ef > EF_MAX {
            return Err(invalid(Violation::range(format!("ef_search[{name}]"), 1, EF_MAX, ef)));
        }
    }
    let name = request.name.clone();
    // No moment takes these two settings back.
    let mut recorded = CollectionChange { replication_factor: None, ..change.clone() };
    recorded.annotations.remove(HISTORY_ANNOTATION);
    let is_recorded = recorded != CollectionChange::default() && !is_template(&name);
    let author =
        if recorded == CollectionChange::default() { SchemaAuthor::Server } else { SchemaAuthor::User };
    let is_destructive = !change.drop_vectors.is_empty()
        || !change.drop_fields.is_empty()
        || change.embeddings.values().any(|vector| vector.replaces.is_some());
    let mut undo = String::new();
    if is_recorded {
        let placement = router.placement.pinned(&name, deadline).await?;
        let time_ms = moments::take_before(router, &placement, MomentCause::Call, deadline).await;
        undo = moments::undo_text(&placement, time_ms.filter(|_| is_destructive));
    }
    // Other changes of a template lose no data, and must not open its idle collections.
    let mut instances = Vec::new();
    if is_destructive && is_template(&name) {
        let map = router.placement.wait_for_map(deadline).await?;
        let own = map.collections.iter().filter(|other| {
            map.template_of(&other.spec.name).is_some_and(|template| template.spec.name == name)
        });
        instances.extend(own.filter_map(|instance| PinnedPlacement::by_id(map.clone(), instance.id)));
    }
    record_in_each(&instances, deadline, |instance| {
        moments::take_before(router, instance, MomentCause::Call, deadline).map(drop).boxed()
    })
    .await;
    let response = router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(update)).await?;
    router.placement.wait_for(epoch(response.collection.as_ref()), deadline).await?;
    if is_recorded {
        moments::record_schema(router, &name, author, deadline).await;
    }
    record_in_each(&instances, deadline, |instance| {
        moments::record_schema(router, &instance.spec.name, SchemaAuthor::User, deadline).boxed()
    })
    .await;
    Ok(v1::UpdateCollectionResponse { undo, ..response })
}

/// Uses at most a third of the remaining time.
async fn record_in_each<'a>(
    collections: &'a [PinnedPlacement],
    deadline: Deadline,
    work: impl FnMut(&'a PinnedPlacement) -> BoxFuture<'a, ()>,
) {
    let all = futures::stream::iter(collections).for_each_concurrent(CONCURRENT_RECORDS_MAX, work);
    if tokio::time::timeout(deadline.remaining() / 3, all).await.is_err() {
        tracing::warn!(
            "the history of some collections lacks the change of their template: undo it with a time"
        );
    }
}

/// Returns the tokens of a text, for a field or for a text type.
pub(crate) async fn analyze(
    router: &Router,
    request: v1::AnalyzeRequest,
    deadline: Deadline,
) -> Result<v1::AnalyzeResponse, Status> {
    check_max("text", "bytes", ANALYZED_BYTES_MAX, request.text.len()).map_err(invalid)?;
    let field = if request.collection.is_empty() && request.field.is_empty() {
        field_of_type(&request.field_type)
    } else if !request.field_type.is_empty() {
        Err(Violation::new("field_type", "cannot be combined with collection and field"))
    } else if request.collection.is_empty() || request.field.is_empty() {
        Err(Violation::new("field", "set both collection and field, or neither"))
    } else {
        let placement = router.placement.sequence(&request.collection, deadline).next().await?;
        placement.spec.text_field(&request.field).map_err(|error| error.with_prefix("field"))
    };
    let TextField { analyzer, stop_words, .. } = field.map_err(invalid)?;
    schedule::prepare(200 * request.text.len()).await;
    let mut tokens = Vec::new();
    Tokenizer::new(&analyzer).for_each(&request.text, |token| {
        meter::charge(400);
        tokens.push(v1::TextToken {
            text: request.text.get(token.range.clone()).unwrap_or_default().to_owned(),
            start: token.range.start as u32,
            end: token.range.end as u32,
            position: token.position,
            form: token.form.to_owned(),
            term: analyzer.term_of_form(token.form),
            stop_word: stop_words.contains(token.form),
        });
    });
    Ok(v1::AnalyzeResponse { tokens, field_type: analyzer.to_string() })
}

/// Returns the rules of a new field of the type with this name.
fn field_of_type(name: &str) -> Result<TextField, Violation> {
    match FieldType::from_name(if name.is_empty() { "text" } else { name }) {
        Some(FieldType::Text(analyzer)) => TextSettings::default().resolve(&analyzer),
        _ => Err(Violation::new(
            "field_type",
            format!("must be text[:LANGUAGE][/code][/ignore_accents], got `{name}`"),
        )),
    }
}

/// Changes aliases. The caller needs the right for each name in the request, and the audit log lists them.
pub(crate) async fn update_aliases(
    router: &Router,
    scope: &Scope,
    mut request: v1::UpdateAliasesRequest,
    deadline: Deadline,
) -> Result<v1::UpdateAliasesResponse, Status> {
    alias_changes_from_wire(request.changes.clone()).map_err(invalid)?;
    let mut names = BTreeSet::new();
    for v1::AliasChange { alias, action } in &mut request.changes {
        let other = match action {
            Some(Action::Collection(name) | Action::RenameTo(name)) => Some(name),
            Some(Action::Remove(_)) | None => None,
        };
        for name in other.into_iter().chain([alias]) {
            let mut named = v1::GetCollectionRequest { name: std::mem::take(name) };
            check_writable("changes", &named.name)?;
            scope.authorize(&mut named)?;
            name.clone_from(&named.name);
            names.insert(named.name);
        }
    }
    let response =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(update_aliases)).await?;
    names.iter().for_each(|name| scope.audit_outcome(Some(name), Code::Ok));
    router.placement.wait_for(Epoch(response.epoch), deadline).await?;
    Ok(response)
}

/// Deletes a collection. Its history keeps the records, unless the request is permanent.
pub(crate) async fn delete(
    router: &Router,
    scope: &Scope,
    request: v1::DeleteCollectionRequest,
    deadline: Deadline,
) -> Result<v1::DeleteCollectionResponse, Status> {
    let map = super::cluster::current_map(router, deadline).await?;
    let name = &request.name;
    let present =
        map.collection(name).and_then(|collection| PinnedPlacement::by_id(map.clone(), collection.id));
    let namesakes = map.collections.hidden_of(name).map(|other| &**other);
    let mut removed: Vec<_> =
        namesakes.filter(|other| request.permanent && lineage::is_removed(other)).collect();
    let ids = present.iter().map(|present| present.id).chain(removed.iter().map(|other| other.id));
    let dependents =
        ids.flat_map(|id| lineage::dependents(&map, id)).filter(|other| other.spec.name != *name);
    let (dead, live): (Vec<_>, Vec<_>) = dependents.partition(|other| lineage::is_removed(other));
    let holders: BTreeSet<&str> = live.iter().map(|holder| scope.visible_name(&holder.spec.name)).collect();
    let mut response = v1::DeleteCollectionResponse {
        holders: holders.into_iter().map(str::to_owned).collect(),
        ..Default::default()
    };
    if let Some(present) = present.as_ref().filter(|_| !request.permanent)
        && let Some(undo) = branches::hide(router, present, deadline).await?
    {
        response.undo = undo;
        return Ok(response);
    }
    removed.extend(dead.into_iter().filter(|_| request.permanent));
    check_erasable(&map, scope, name, removed.iter().copied())?;
    if request.permanent {
        // A named moment has no snapshots of its own.
        let erased = present.iter().map(|present| &**present).filter(|_| !is_hidden(name));
        let erased = erased.chain(removed.iter().copied());
        let selected: BTreeSet<_> = erased.flat_map(|other| snapshots::identities(&map, other)).collect();
        let snapshots = snapshots::containing(router, scope, |identity| selected.contains(identity)).await?;
        // After an undo to a label, it and its collection hold each other's records, and one must go first.
        if !response.holders.is_empty() && !is_hidden(name) || !snapshots.is_empty() {
            let reason = format!(
                "the records would remain in `{}`: delete these first, or do not delete permanently; nothing has changed",
                response.holders.iter().chain(&snapshots).take(20).join("`, `")
            );
            return Err(ApiError::FailedPrecondition(reason).into());
        }
    }
    let removed: BTreeSet<&String> = removed.iter().map(|other| &other.spec.name).collect();
    for other in &removed {
        remove(router, other, deadline).await?;
    }
    if present.is_some() || removed.is_empty() {
        let removal = remove(router, name, deadline).await;
        // A concurrent deletion can have moved the collection to its history, which must not keep it.
        let id = present.filter(|_| request.permanent).map(|present| present.id);
        let map =
            if id.is_some() { super::cluster::current_map(router, deadline).await? } else { map.clone() };
        match id.and_then(|id| map.collection_by_id(id)).filter(|other| lineage::is_removed(other)) {
            Some(hidden) => remove(router, &hidden.spec.name, deadline).await?,
            None => removal?,
        }
    }
    if request.permanent {
        let pending = super::compaction::erase_removed(router, deadline).await;
        response.pending = pending.unwrap_or_else(|status| vec![status.message().to_owned()]);
    }
    Ok(response)
}

/// Rejects an erasure of the authorized `name` unless the caller may end all these histories.
pub(crate) fn check_erasable<'a>(
    map: &PlacementMap,
    scope: &Scope,
    name: &str,
    affected: impl IntoIterator<Item = &'a CollectionPlacement>,
) -> Result<(), Status> {
    let foreign = affected.into_iter().filter(|other| {
        !scope.has_right_on(Right::Admin, &other.spec.name) && !lineage::is_covered(map, name, other)
    });
    let names = foreign
        .map(|other| scope.visible_name(split_moment(&other.spec.name).0))
        .unique()
        .take(20)
        .join("`, `");
    if names.is_empty() {
        return Ok(());
    }
    Err(ApiError::PermissionDenied(format!("the erasure would also end the history of `{names}`, which can have the same records: use a key with the role `admin` for these too; nothing has changed")).into())
}

/// Removes a collection from the map, so that the nodes delete its files.
pub(crate) async fn remove(router: &Router, name: &str, deadline: Deadline) -> Result<(), Status> {
    let old_map = router.placement.wait_for_map(deadline).await?;
    let deleted_id = old_map.collection(name).map(|c| c.id);
    let request = v1::DeleteCollectionRequest { name: name.to_owned(), ..Default::default() };
    match router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(delete)).await {
        // Its history has just ended.
        Err(status) if status.code() == Code::NotFound && deleted_id.is_some() && is_hidden(name) => {}
        result => drop(result?),
    }
    let deletion = router.placement.wait_and_refresh(deadline, |map| match deleted_id {
        // If another call has renamed the collection first, it stays in the map.
        Some(id) => map.collection(name).is_none_or(|other| other.id != id),
        None => map.epoch > old_map.epoch || map.collection(name).is_none(),
    });
    deletion.await
}
