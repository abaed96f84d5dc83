//! Templates and the deletion of tenants, with a restart after each step.

use flotilla_model::placement::Node;
use flotilla_model::schema::{
    CollectionChange, CollectionSpec, Distance, Embedding, FieldType, IndexKind, VectorSpec,
};
use flotilla_model::stored::{decode, encode};
use flotilla_model::tenant::{Isolation, TenantClass, split_qualified_name};
use uuid::Uuid;

use super::*;

fn owner(name: &str) -> Option<Owner> {
    let tenant = split_qualified_name(name).0.filter(|tenant| *tenant != WILDCARD)?.to_owned();
    Some(Owner { tenant, class: TenantClass::Enterprise, isolation: Isolation::Collection })
}

fn with_templates(names: &[&str]) -> Result<Catalogue, ChangeError> {
    let mut catalogue = Catalogue::default();
    catalogue.add_node(Node::new(NodeId(0), Uuid::nil(), "h:1"))?;
    for name in names {
        let spec = CollectionSpec { name: (*name).to_owned(), partitions: 1, ..Default::default() };
        catalogue.create(Uuid::from_u128(catalogue.map.epoch.0.into()), spec, &[NodeId(1)], owner(name))?;
    }
    Ok(catalogue)
}

fn first_write(catalogue: &mut Catalogue, name: &str) {
    let id = Uuid::from_u128(catalogue.map.epoch.0.into());
    catalogue.create_from_template(id, name.to_owned(), &[NodeId(1)], owner(name)).unwrap();
}

fn update(catalogue: &mut Catalogue, name: &str, change: &CollectionChange) -> Result<Outcome, ChangeError> {
    let command = Change::Update { name: name.to_owned(), change: change.clone() }.encode();
    flotilla_model::stored::decode(&catalogue.apply(&command)).unwrap()
}

fn restart_and_continue(catalogue: &mut Catalogue) {
    *catalogue = decode(&encode(catalogue, Vec::new())).unwrap();
    catalogue.apply_change(Change::ContinueBulkChange).unwrap();
}

fn spec(catalogue: &Catalogue, name: &str) -> CollectionSpec {
    catalogue.map.collection(name).unwrap().spec.clone()
}

fn add_vector(name: &str) -> CollectionChange {
    let vector = VectorSpec::new(2, Distance::Dot, IndexKind::Flat);
    CollectionChange { add_vectors: [(name.to_owned(), vector)].into(), ..Default::default() }
}

#[test]
fn most_specific_pattern_applies() {
    let catalogue = with_templates(&["a*", "ab*", "*/docs", "*/d*", "acme/*"]).unwrap();
    for (name, expected) in [
        ("a", Some("a*")),
        ("abc", Some("ab*")),
        ("x/docs", Some("*/docs")),
        ("x/docs2", Some("*/d*")),
        ("acme/docs", Some("acme/*")),
        ("docs", None),
        ("ab/a", None),
        ("ab*", None),
        ("aé", None),
    ] {
        assert_eq!(catalogue.map.template_of(name).map(|found| &*found.spec.name), expected, "{name}");
    }
    for invalid in ["**", "*a", "a*/b", "*/", ".*", "*/*/a"] {
        assert!(matches!(with_templates(&[invalid]), Err(ChangeError::Invalid(..))), "{invalid}");
    }
}

#[test]
fn update_reaches_each_collection_once() {
    let mut catalogue = with_templates(&["c*", "cx*"]).unwrap();
    update(&mut catalogue, "c*", &add_vector("v")).unwrap();
    let mut names: Vec<String> = (0..2 * STEP_COLLECTIONS_MAX).map(|n| format!("c{n}")).collect();
    names.iter().for_each(|name| first_write(&mut catalogue, name));
    first_write(&mut catalogue, "cx");
    let annotations = [("a".to_owned(), "b".to_owned())].into();
    let change = CollectionChange { drop_vectors: vec!["v".into()], annotations, ..add_vector("v") };
    update(&mut catalogue, "c*", &change).unwrap();
    for new in ["c00", "cz"] {
        assert!(spec(&catalogue, "c*").annotations.contains_key(INCOMPLETE_ANNOTATION));
        assert!(matches!(update(&mut catalogue, "c*", &change), Err(ChangeError::Stale(_))));
        first_write(&mut catalogue, new);
        names.push(new.to_owned());
        restart_and_continue(&mut catalogue);
    }
    assert_eq!(catalogue.bulk_change, None);
    for name in names {
        assert_eq!(spec(&catalogue, &name), CollectionSpec { name: name.clone(), ..spec(&catalogue, "c*") });
    }
    assert!(spec(&catalogue, "cx").vectors.is_empty());
}

#[test]
fn rejected_change_is_reported_and_can_be_repeated() {
    let mut catalogue = with_templates(&["*/c"]).unwrap();
    first_write(&mut catalogue, "a/c");
    first_write(&mut catalogue, "b/c");
    let add = |kind| CollectionChange { add_fields: [("f".to_owned(), kind)].into(), ..add_vector("v") };
    update(&mut catalogue, "a/c", &add(FieldType::Bool)).unwrap();
    update(&mut catalogue, "*/c", &add(FieldType::Integer)).unwrap();
    assert_eq!(
        spec(&catalogue, "*/c").annotations[INCOMPLETE_ANNOTATION],
        "1 of its collections lack the last change; collection `a/c` rejected add_fields[f]"
    );
    assert_eq!(spec(&catalogue, "b/c").fields["f"], FieldType::Integer);
    let drop_field = CollectionChange { drop_fields: vec!["f".into()], ..Default::default() };
    update(&mut catalogue, "a/c", &drop_field).unwrap();
    update(&mut catalogue, "*/c", &add(FieldType::Integer)).unwrap();
    assert_eq!(spec(&catalogue, "a/c"), CollectionSpec { name: "a/c".into(), ..spec(&catalogue, "*/c") });
}

#[test]
fn new_model_replaces_an_unfinished_one() {
    let mut catalogue = with_templates(&["*"]).unwrap();
    catalogue.command_set = crate::COMMAND_SET;
    for (vector, model) in [("v", "first"), ("v.next", "second"), ("v.next", "third")] {
        let replaces = (vector != "v").then(|| "v".to_owned());
        let embedding =
            Embedding { model: model.into(), fields: vec!["t".into()], replaces, ..Default::default() };
        let embeddings = [(vector.to_owned(), embedding)].into();
        update(&mut catalogue, "*", &CollectionChange { embeddings, ..add_vector(vector) }).unwrap();
        first_write(&mut catalogue, model);
        assert_eq!(spec(&catalogue, model).embeddings, spec(&catalogue, "*").embeddings);
    }
    let models: Vec<_> = spec(&catalogue, "first").embeddings.into_values().map(|e| e.model).collect();
    assert_eq!(models, ["first", "third"]);
}

#[test]
fn tenant_is_deleted_in_steps() {
    let mut catalogue = with_templates(&["*/*", "a/x*"]).unwrap();
    (0..STEP_COLLECTIONS_MAX).for_each(|n| first_write(&mut catalogue, &format!("a/{n}")));
    first_write(&mut catalogue, "ab/0");
    catalogue.apply_change(Change::DeleteTenant("a".into())).unwrap();
    assert_eq!(catalogue.map.collections.len(), 3);
    restart_and_continue(&mut catalogue);
    let names: Vec<_> = catalogue.map.collections.iter().map(|c| &*c.spec.name).collect();
    assert_eq!(names, ["*/*", "ab/0"]);
    assert_eq!(catalogue.bulk_change, None);
}
