//! Pins the bytes of old changes. The fixtures in `tests/compat` contain whole catalogues.

use flotilla_model::ids::NodeId;
use flotilla_model::placement::Node;
use flotilla_model::schema::{CollectionChange, Distance, FieldType, IndexKind, VectorSpec, WordList};
use flotilla_model::stored;
use uuid::Uuid;

use super::*;
use crate::catalogue::{Outcome, decode_outcome};

fn create(target_recalls: ByName<TargetRecall>) -> Change {
    let vectors = [("v".to_owned(), VectorSpec::new(2, Distance::Dot, IndexKind::default()))].into();
    let spec =
        CollectionSpec { name: "c".into(), partitions: 1, vectors, target_recalls, ..Default::default() };
    Change::Create { id: Uuid::nil(), spec, alive: vec![NodeId(1)], owner: None }
}

fn old_create() -> Vec<u8> {
    let spec = [1, b'c', 1, 1, b'v', 2, 1, 2, 16, 200, 1, 100, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    [&[6, 1, 16][..], &[0; 16], &spec, &[1, 1, 0]].concat()
}

#[test]
fn change_is_read_with_and_without_an_extension() {
    assert_eq!(Change::decode(&old_create()), Ok(create(BTreeMap::new())));
    let with_target = [old_create(), vec![1, 1, b'v', 1, 0, 0, 0, 63]].concat();
    assert_eq!(Change::decode(&with_target), Ok(create([("v".to_owned(), "0.5".parse().unwrap())].into())));
}

#[test]
fn only_a_new_entry_activates_the_present_command_set() {
    let mut catalogue = Catalogue::default();
    catalogue.apply(&old_create());
    assert_eq!(catalogue.command_set, 0);
    catalogue.apply(&Change::ReadEpoch.encode());
    assert_eq!(catalogue.command_set, 17);
}

#[test]
fn settings_survive_the_log_the_reply_and_the_file() {
    let mut catalogue = Catalogue::default();
    catalogue.apply(&Change::AddNode(Node::new(NodeId(0), Uuid::nil(), "h:1")).encode());
    catalogue.apply(&old_create());
    let synonyms = TextSettings { synonyms: Some(WordList::new("a, b")), ..Default::default() };
    for (is_legacy, target, recall) in [(true, "0.5", 0.5), (false, "default", 0.98)] {
        let change = CollectionChange {
            add_fields: [(format!("t{is_legacy}"), FieldType::TEXT.with_legacy_rules(is_legacy))].into(),
            text_settings: [(format!("t{is_legacy}"), synonyms.clone())].into(),
            annotations: [("vector:model:v".into(), target.into())].into(),
            target_recalls: [("v".to_owned(), target.parse().ok())].into(),
            ..Default::default()
        };
        let reply = catalogue.apply(&Change::Update { name: "c".into(), change: change.clone() }.encode());
        let Ok(Ok(Outcome::Placement(placement))) = decode_outcome(&reply) else { panic!("{reply:?}") };
        assert_eq!(placement.spec.text_settings[&format!("t{is_legacy}")], synonyms);
        assert_eq!(placement.spec.annotations, change.annotations);
        assert_eq!(placement.spec.target_recall("v", 0), recall);
        assert_eq!(stored::decode(&stored::encode(&catalogue, Vec::new())), Ok(catalogue.clone()));
    }
}
