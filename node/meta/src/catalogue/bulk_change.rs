//! Changes of many collections: the update of a [template](flotilla_model::template), and the deletion of a
//! tenant.
//!
//! Each log entry applies one step of bounded work. The catalogue stores the position, so that any leader can
//! continue. One bulk change runs at a time, so all collections receive the changes in the same order.

use flotilla_model::ids::{CollectionId, NodeId};
use flotilla_model::limits::COLLECTION_ANNOTATIONS_BYTES_MAX;
use flotilla_model::schema::{annotation_bytes, check_max};
use flotilla_model::stored::{message, oneof};
use flotilla_model::template::INCOMPLETE_ANNOTATION;
use flotilla_model::tenant::WILDCARD;

use super::{Catalogue, Change, ChangeError, Outcome, Owner};

/// Maximum number of collections that a step visits. All versions must use the same limits.
const STEP_COLLECTIONS_MAX: usize = 256;
/// A step ends after it has checked word lists and annotations of this size.
const STEP_BYTES_MAX: usize = 1 << 20;
/// The first command set in which a template completes its fills with its update.
const COMPLETED_FILLS_COMMAND_SET: u32 = 11;
const REASON_CHARS_MAX: usize = 500;
/// The room for [`INCOMPLETE_ANNOTATION`] among the annotations of a template.
const STATUS_BYTES_MAX: usize = 4 << 10;

/// An unfinished change of many collections.
#[derive(Clone, Debug, PartialEq)]
pub enum BulkChange {
    /// The template has the change, and its collections follow.
    UpdateTemplate(TemplateUpdate),
    /// This tenant still has collections.
    DeleteTenant(String),
}
oneof!(BulkChange { UpdateTemplate = 1 (update = 1), DeleteTenant = 2 (tenant = 1) });

/// The progress of a template's change.
#[derive(Clone, Debug, PartialEq)]
pub struct TemplateUpdate {
    pub(crate) template: CollectionId,
    /// The log entry of the change. Its size limits the steps, so all versions keep the same bytes.
    pub(crate) command: Vec<u8>,
    /// Collections with this partition id or a higher one were created after the change.
    pub(crate) next_partition: u64,
    pub(crate) last_visited: String,
    pub(crate) rejections: u64,
    pub(crate) first_rejection: Option<String>,
}
message!(TemplateUpdate {
    template = 1, command = 2, next_partition = 3, last_visited = 4, rejections = 5, first_rejection = 6,
});

impl Catalogue {
    /// Idempotent, because first writes can be concurrent.
    pub(super) fn create_from_template(
        &mut self,
        id: CollectionId,
        name: String,
        alive: &[NodeId],
        owner: Option<Owner>,
    ) -> Result<Outcome, ChangeError> {
        if self.map.resolve(&name).is_none() {
            let Some(template) = self.map.template_of(&name) else {
                return Err(ChangeError::NoCollection(name));
            };
            self.create(id, template.spec.instantiate(name), alive, owner)?;
        }
        Ok(Outcome::Epoch(self.map.epoch))
    }

    /// `change` is a [`Change::Update`] or a [`Change::SetReplicationFactor`], and `command` its log entry.
    pub(super) fn update_template(
        &mut self,
        name: &str,
        change: &Change,
        command: &[u8],
    ) -> Result<Outcome, ChangeError> {
        self.check_no_bulk_change()?;
        let template = self.collection(name)?;
        let mut annotations = template.spec.annotations.clone();
        if let Change::Update { change, .. } = change {
            annotations.extend(change.annotations.clone());
        }
        annotations.remove(INCOMPLETE_ANNOTATION);
        let bytes_max = COLLECTION_ANNOTATIONS_BYTES_MAX - STATUS_BYTES_MAX;
        check_max("annotations", "bytes", bytes_max, annotation_bytes(&annotations))?;
        let update = TemplateUpdate {
            template: template.id,
            command: command.to_vec(),
            next_partition: self.next_partition,
            last_visited: String::new(),
            rejections: 0,
            first_rejection: None,
        };
        self.apply_to(name, change)?;
        // A template has no records, so its fills end at once. Otherwise a change back to the former model
        // could cancel the fill here after some collections have completed it.
        if self.command_set >= COMPLETED_FILLS_COMMAND_SET {
            let spec = self.collection(name)?.spec.clone();
            for vector in spec.embeddings.keys() {
                self.complete_fill(update.template, spec.column_name(vector));
            }
        }
        self.set_status(name, Some("the last change has not reached all collections".to_owned()));
        self.continue_update(update)?;
        Ok(Outcome::Epoch(self.map.epoch))
    }

    pub(super) fn delete_tenant(&mut self, tenant: String) -> Result<Outcome, ChangeError> {
        self.check_no_bulk_change()?;
        // A write with one of these keys would create a collection again.
        self.revoke_keys_of(&tenant);
        let owned = self.map.collections.of_tenant(&tenant).take(STEP_COLLECTIONS_MAX);
        let names: Vec<String> = owned.map(|collection| collection.spec.name.clone()).collect();
        for name in &names {
            self.delete(name)?;
        }
        self.destroy_object_key(&tenant);
        self.bulk_change = (names.len() == STEP_COLLECTIONS_MAX).then_some(BulkChange::DeleteTenant(tenant));
        Ok(Outcome::Epoch(self.map.epoch))
    }

    pub(super) fn continue_bulk_change(&mut self) -> Result<Outcome, ChangeError> {
        match self.bulk_change.take() {
            Some(BulkChange::UpdateTemplate(update)) => self.continue_update(update)?,
            Some(BulkChange::DeleteTenant(tenant)) => return self.delete_tenant(tenant),
            None => {}
        }
        Ok(Outcome::Epoch(self.map.epoch))
    }

    fn check_no_bulk_change(&self) -> Result<(), ChangeError> {
        match self.bulk_change {
            Some(_) => Err(ChangeError::Stale("another change of many collections runs: retry".to_owned())),
            None => Ok(()),
        }
    }

    fn continue_update(&mut self, mut update: TemplateUpdate) -> Result<(), ChangeError> {
        let map = self.map.share();
        let Some(template) = map.collection_by_id(update.template) else { return Ok(()) };
        let change = Change::decode(&update.command).map_err(invalid_change)?;
        let prefix = template.spec.name.split(WILDCARD).next().unwrap_or_default();
        let after = update.last_visited.clone();
        let mut bytes = 0;
        for (visited, collection) in map.collections.with_prefix(prefix, &after).enumerate() {
            if visited == STEP_COLLECTIONS_MAX || bytes >= STEP_BYTES_MAX {
                self.bulk_change = Some(BulkChange::UpdateTemplate(update));
                return Ok(());
            }
            let spec = &collection.spec;
            update.last_visited.clone_from(&spec.name);
            // A change that drops and adds a vector would remove the values of a newer collection.
            let is_older = collection.partitions.iter().any(|p| p.id.0 < update.next_partition);
            if !is_older || map.template_of(&spec.name).is_none_or(|found| found.id != template.id) {
                continue;
            }
            bytes += update.command.len() + spec.word_list_bytes() + annotation_bytes(&spec.annotations);
            if let Err(error) = self.apply_to(&spec.name, &change) {
                // The wording of an error can differ between versions, so the state contains only its field.
                let field = if let ChangeError::Invalid(field, _) = &error { field } else { "change" };
                update.rejections += 1;
                update.first_rejection.get_or_insert_with(|| {
                    format!("collection `{}` rejected {field:.REASON_CHARS_MAX$}", spec.name)
                });
            }
        }
        let rejections = update.rejections;
        let status = update
            .first_rejection
            .map(|first| format!("{rejections} of its collections lack the last change; {first}"));
        self.set_status(&template.spec.name, status);
        Ok(())
    }

    fn apply_to(&mut self, name: &str, change: &Change) -> Result<Outcome, ChangeError> {
        match change {
            Change::Update { change, .. } => {
                let remaining = self.collection(name)?.spec.remaining_change(change.clone());
                self.update(name, remaining)
            }
            Change::SetReplicationFactor { factor, .. } => self.set_replication_factor(name, *factor),
            _ => Err(invalid_change("does not apply to a template".to_owned())),
        }
    }

    /// The template gets a new epoch, so that a map with it also contains the changes of its collections.
    fn set_status(&mut self, name: &str, status: Option<String>) {
        let epoch = self.next_epoch();
        self.map.collections.update(name, |template| {
            template.epoch = epoch;
            template.spec.annotations.remove(INCOMPLETE_ANNOTATION);
            template.spec.annotations.extend(status.map(|text| (INCOMPLETE_ANNOTATION.to_owned(), text)));
        });
    }
}

fn invalid_change(reason: String) -> ChangeError {
    ChangeError::Invalid("change".to_owned(), reason)
}

#[cfg(test)]
mod tests;
