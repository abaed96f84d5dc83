//! Keeps the meaning of old log entries, whose filters compare the times in undeclared fields by bytes.
//! Otherwise, a replay could change other records than the acknowledged write.

use flotilla_model::filter::Filter;
use flotilla_model::schema::FieldType;

use crate::machine::command::{Command, DeleteTarget, Operation, Upsert};
use crate::machine::replacements::ReplacementStep;

/// Declares these fields as lenient keywords, for this command only.
pub fn compare_by_bytes(mut command: Command) -> Command {
    let mut paths = command.body.filter().map_or_default(compared_fields);
    let fields = match &mut command.body {
        Operation::Patch(_, rules) => {
            paths.retain(|path| !rules.fields.contains_key(path));
            rules.lenient_fields.extend(paths.iter().cloned());
            &mut rules.fields
        }
        Operation::Upsert(Upsert { conditions: Some(conditions), .. }) => &mut conditions.fields,
        Operation::Delete(DeleteTarget::Matching { fields, .. })
        | Operation::Replace(ReplacementStep::Begin { fields, .. }) => fields,
        _ => return command,
    };
    for path in paths {
        fields.entry(path).or_insert(FieldType::Keyword);
    }
    command
}

fn compared_fields(filter: &Filter) -> Vec<String> {
    let own = filter.field_compared_with_time().map(str::to_owned);
    own.into_iter().chain(filter.parts().iter().flat_map(compared_fields)).collect()
}
