//! Aliases: further names of collections. Routers resolve them when a call starts, so a change does not
//! affect the partitions.

use std::collections::BTreeSet;

use flotilla_model::history::alias_entry;
use flotilla_model::limits::ALIASES_MAX;
use flotilla_model::placement::AliasChange;
use flotilla_model::template::is_template;

use super::{Catalogue, ChangeError, Outcome};

impl Catalogue {
    /// Also records since when each changed alias refers to its collection, for reads of the past.
    pub(super) fn update_aliases_at(
        &mut self,
        changes: Vec<AliasChange>,
        time_ms: u64,
    ) -> Result<Outcome, ChangeError> {
        let former = self.map.aliases.clone();
        let outcome = self.update_aliases(changes.clone())?;
        let names = changes.into_iter().flat_map(|change| match change {
            AliasChange::Set { alias, .. } | AliasChange::Remove { alias } => vec![alias],
            AliasChange::Rename { alias, to } => vec![alias, to],
        });
        for alias in names {
            let [old, new] = [&former, &self.map.aliases]
                .map(|aliases| Some(alias_entry(self.map.collection(aliases.get(&alias)?)?.id, &alias)));
            if old != new {
                old.iter().for_each(|entry| _ = self.map.entries.remove(entry));
                self.map.entries.extend(new.map(|entry| (entry, bytes::Bytes::from(time_ms.to_string()))));
            }
        }
        Ok(outcome)
    }

    pub(super) fn update_aliases(&mut self, changes: Vec<AliasChange>) -> Result<Outcome, ChangeError> {
        let mut aliases = self.map.aliases.clone();
        let mut targets = BTreeSet::new();
        for change in changes {
            let (alias, collection) = match change {
                AliasChange::Set { alias, collection } => (alias, collection),
                AliasChange::Rename { alias, to } => {
                    (to, aliases.remove(&alias).ok_or(ChangeError::NoAlias(alias))?)
                }
                AliasChange::Remove { alias } => {
                    aliases.remove(&alias);
                    continue;
                }
            };
            self.collection(&collection)?;
            if is_template(&collection) {
                let reason = format!("`{collection}` is a template, which has no records and no aliases");
                return Err(ChangeError::Invalid("changes".to_owned(), reason));
            }
            if self.map.collection(&alias).is_some() {
                return Err(ChangeError::Exists(alias));
            }
            targets.insert(collection.clone());
            aliases.insert(alias, collection);
        }
        let mut counts = targets.iter().map(|name| (name, aliases.of(name).count()));
        if let Some((name, count)) = counts.find(|(_, count)| *count > ALIASES_MAX) {
            let reason =
                format!("collection `{name}` would have {count} aliases, the limit is {ALIASES_MAX}");
            return Err(ChangeError::Invalid("changes".to_owned(), reason));
        }
        if aliases == self.map.aliases {
            return Ok(Outcome::Epoch(self.map.epoch));
        }
        self.map.aliases = aliases;
        Ok(Outcome::Epoch(self.next_epoch()))
    }
}
