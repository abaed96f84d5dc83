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

#[cfg(test)]
mod tests {
    use flotilla_model::filter::text;
    use flotilla_model::ids::CollectionId;

    use super::*;
    use crate::machine::command::FieldTypes;
    use crate::machine::request_id::RequestId;

    #[test]
    fn old_delete_compares_an_undeclared_time_by_bytes() {
        let filter = text::parse("n = 1 and not (at >= '2026-03-01T12:00:00Z' or made < '2026-03-01 12:00')");
        let mut declared = FieldTypes::from([("made".to_owned(), FieldType::Datetime)]);
        // The variant `DeleteMatching`, in an entry of version 5 without vectors.
        let body = (3_u8, filter.unwrap(), &declared, 0_u64);
        let entry = (5_u8, CollectionId::nil(), None::<RequestId>, body, 0_u8);
        let command = Command::decode(&postcard::to_vec(&entry).unwrap()).unwrap();
        declared.insert("at".to_owned(), FieldType::Keyword);
        assert!(
            matches!(command.body, Operation::Delete(DeleteTarget::Matching { fields, .. }) if fields == declared)
        );
    }
}
