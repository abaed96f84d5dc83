//! Aliases: further names of collections. Routers resolve them when a call starts, so a change does not
//! affect the partitions.

use std::collections::BTreeSet;

use flotilla_model::limits::ALIASES_MAX;
use flotilla_model::placement::AliasChange;
use flotilla_model::template::is_template;

use super::{Catalogue, ChangeError, Outcome};

impl Catalogue {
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
