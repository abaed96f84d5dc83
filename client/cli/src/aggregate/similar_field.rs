//! Finds the datetime field that a date grouping probably meant.

use std::collections::BTreeMap;

use flotilla_client::{Client, Error, ErrorKind};
use flotilla_model::schema::FieldType;
use flotilla_model::similar_names::most_similar;

use super::{Grouping, GroupingKind};

/// Adds the name of the field that was probably meant to the error of an aggregation, if the server rejected
/// a date grouping.
pub async fn with_similar_field(
    client: &Client,
    collection: &str,
    groupings: &[Grouping],
    error: Error,
) -> anyhow::Error {
    let is_invalid = error.kind() == &ErrorKind::FixRequest;
    let error = anyhow::Error::from(error);
    // After other errors, such as a lost connection, another call would only delay the message.
    if !is_invalid || !groupings.iter().any(|by| matches!(by.kind, GroupingKind::Date(_))) {
        return error;
    }
    let Ok((collection, _)) = client.get_collection(collection).await else { return error };
    let Some(hint) = similar_field(groupings, &collection.spec.fields) else { return error };
    error.context(hint)
}

fn similar_field(groupings: &[Grouping], fields: &BTreeMap<String, FieldType>) -> Option<String> {
    let dates = groupings.iter().filter(|by| matches!(by.kind, GroupingKind::Date(_)));
    dates.filter(|by| !fields.contains_key(&by.field)).find_map(|by| {
        let datetimes = fields.iter().filter(|(_, kind)| **kind == FieldType::Datetime);
        let similar = most_similar(&by.field, datetimes.map(|(name, _)| name.as_str()))?;
        Some(format!("--by: the collection does not declare `{}`; did you mean `{similar}`?", by.field))
    })
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_rejected_requests_get_a_suggestion() {
        let dir = tempfile::tempdir().unwrap();
        let client = flotilla::open(dir.path()).await.unwrap();
        let fields = [("Datum".to_owned(), FieldType::Datetime)].into();
        let spec = CollectionSpec { name: "c".into(), fields, partitions: 1, ..CollectionSpec::default() };
        client.create_collection(&spec).await.unwrap();
        for (kind, is_expected) in [(ErrorKind::FixRequest, true), (ErrorKind::Retry, false)] {
            let error = Error::new(kind, "failed");
            let error = with_similar_field(&client, "c", &["datum:month".parse().unwrap()], error).await;
            assert_eq!(format!("{error:#}").contains("did you mean `Datum`?"), is_expected, "{error:#}");
        }
        client.close().await.unwrap();
    }

    #[test]
    fn similar_datetime_field_is_suggested() {
        let fields: BTreeMap<String, FieldType> =
            [("Datum".to_owned(), FieldType::Datetime), ("datum2".to_owned(), FieldType::Keyword)].into();
        let hint = |word: &str| similar_field(&[word.parse().unwrap()], &fields);
        let expected = "--by: the collection does not declare `datum`; did you mean `Datum`?";
        assert_eq!(hint("datum:month").as_deref(), Some(expected));
        assert_eq!((hint("Datum:month"), hint("datum"), hint("zz:month")), (None, None, None));
    }
}
