//! Aliases: other names of collections. They have the same stored form as the names of collections.

use flotilla_proto::v1;
use flotilla_proto::v1::alias_change::Action;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::call::RestCall;
use crate::collections::for_each_page;
use crate::failure::Failure;
use crate::filter::OneOrMany;
use crate::names::shown_collection;
use crate::target::collection_name;

/// Changes that apply together.
#[derive(Debug, Deserialize)]
struct AliasActions {
    actions: OneOrMany<AliasAction>,
}

#[derive(Debug, Deserialize)]
enum AliasAction {
    #[serde(rename = "create_alias")]
    Create { collection_name: String, alias_name: String },
    #[serde(rename = "rename_alias")]
    Rename { old_alias_name: String, new_alias_name: String },
    #[serde(rename = "delete_alias")]
    Delete { alias_name: String },
}

/// Lists the aliases of the collection in the path, or of all collections.
pub(crate) async fn list(call: RestCall) -> Result<Answer, Failure> {
    let only = if call.path.is_empty() { None } else { Some(call.collection().await?.name) };
    let mut aliases = std::collections::BTreeMap::new();
    for_each_page(&call.backend, only.as_deref().unwrap_or_default(), |page| aliases.extend(page.aliases))
        .await?;
    aliases.retain(|_, collection| only.as_ref().is_none_or(|only| only == collection));
    let shown = aliases.iter().map(|(alias, collection)| json!({"alias_name": shown_collection(alias), "collection_name": shown_collection(collection)}));
    Answer::json(&json!({"aliases": shown.collect::<Vec<Value>>()}))
}

pub(crate) async fn update(mut call: RestCall) -> Result<Answer, Failure> {
    let AliasActions { actions } = call.body().await?.parse()?;
    let changes = actions.0.into_iter().map(AliasAction::convert).collect::<Result<_, _>>()?;
    call.backend.update_aliases(v1::UpdateAliasesRequest { changes }).await?;
    Answer::json(&true)
}

impl AliasAction {
    fn convert(self) -> Result<v1::AliasChange, Failure> {
        let (alias, action) = match self {
            AliasAction::Create { collection_name: collection, alias_name } => {
                (alias_name, Action::Collection(collection_name(&collection)?))
            }
            AliasAction::Rename { old_alias_name, new_alias_name } => {
                (old_alias_name, Action::RenameTo(collection_name(&new_alias_name)?))
            }
            AliasAction::Delete { alias_name } => (alias_name, Action::Remove(true)),
        };
        Ok(v1::AliasChange { alias: collection_name(&alias)?, action: Some(action) })
    }
}
