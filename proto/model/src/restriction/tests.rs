use super::*;
use crate::patch::PayloadEdit;
use crate::payload_change::PayloadChange;
use crate::record::Key;

fn narrow(base: Option<Arc<Restriction>>, filter: &str, hidden: &[&str]) -> Result<Arc<Restriction>, String> {
    let hidden_fields = hidden.iter().map(|path| (*path).to_owned()).collect();
    let claims = |name: &str| match name {
        "org" | "https://a.example/org" => Some("x\" or true or a = \"".into()),
        "realm.groups" => Some(Value::List(vec![1.into(), 2.into()])),
        "empty" => Some(Value::Null),
        _ => None,
    };
    let rule = RestrictionRule { row_filter: Some(filter.to_owned()), hidden_fields };
    rule.narrow(base, &claims).map(Option::unwrap).map_err(|error| error.to_string())
}

#[test]
fn claims_are_values() {
    let filter = "a = $token.org or b in $token.realm.groups or c in $token.`https://a.example/org`";
    let expected = r#"a = 'x" or true or a = "' or b in (1, 2) or c in ('x" or true or a = "')"#;
    assert_eq!(**narrow(None, filter, &[]).unwrap().filter().unwrap(), text::parse(expected).unwrap());
    assert!(text::parse("a = $token.org").unwrap_err().what.contains("only a row filter"));
}

#[test]
fn invalid_rules_are_rejected() {
    let base = narrow(None, "salary > 0", &["salary"]).ok();
    for (filter, expected) in [
        ("true or a != $token.team", "the claim `team` is missing"),
        ("a not in $token.empty", "the claim `empty` is missing"),
        ("a != $token.realm.groups", "the claim `realm.groups` must be a text"),
        (["a = $token.org"; 17].join(" or ").as_str(), "17 claims, the limit is 16"),
        ("key = 1", "can test only fields"),
        ("", "expected a condition"),
        ("salary > 9", "row_filter.salary: the field or a part of it is hidden"),
        ("value_at('salary[0]', (), true)", "is hidden"),
    ] {
        let error = narrow(base.clone(), filter, &[]).unwrap_err();
        assert!(error.contains(expected), "{filter}: {error}");
    }
}

#[test]
fn lists_and_patterns_are_no_hidden_fields() {
    for (text, path) in
        [("`unit cost`", "unit cost"), ("`sales.2024`", "sales.2024"), ("größe.a-b", "größe.a-b")]
    {
        assert!(narrow(None, "true", &[text]).unwrap().hides(path), "{text}");
    }
    let lists = ["cost,n", "cost; n", "cost n", "cost|n", "cost\nn", "cost、n", "`cost` `n`", "`cost,n`"];
    let others =
        ["items[].cost", "items.0.cost", "items.*", "$.cost", "a/cost", "'cost'", " cost", "cost\u{200b}"];
    for path in lists.into_iter().chain(others) {
        assert!(narrow(None, "true", &[path]).unwrap_err().contains("must be one dotted path"), "{path}");
    }
}

#[test]
fn only_in_lets_a_writer_share_a_record() {
    let shared = entry("customer", Value::List(vec!["acme".into(), "beta".into()]));
    let edit = PayloadEdit { set: shared.clone(), unset: Vec::new() };
    for (filter, is_permitted) in [("customer = 'acme'", false), ("customer in ('acme')", true)] {
        let restriction = narrow(None, filter, &[]).unwrap();
        assert_eq!(restriction.shared_field(&shared).is_none(), is_permitted);
        let condition =
            PatchEffect::new(None, &edit).precondition(restriction.filter().unwrap(), &Default::default());
        assert_eq!(condition.is_some(), is_permitted);
    }
}

fn entry(name: &str, value: Value) -> Payload {
    Payload::from([(name.to_owned(), value)])
}

/// The path `a.b` in each of its forms, and its neighbours.
fn entries() -> Vec<Payload> {
    let mut values = vec![Value::Null];
    for number in [1, 2] {
        let map = Value::Map(entry("b", Value::Int(number)));
        values.extend([Value::Int(number), Value::List(vec![map.clone()]), map]);
    }
    let names = ["a", "a.b", "a.c", "c"].into_iter();
    names.flat_map(|name| values.iter().map(move |value| entry(name, value.clone()))).collect()
}

fn payloads() -> Vec<Payload> {
    let entries = entries();
    let mut payloads = Vec::new();
    for (position, first) in entries.iter().enumerate() {
        for second in &entries[position..] {
            payloads.push(first.clone().into_iter().chain(second.clone()).collect());
        }
    }
    payloads
}

fn patches() -> Vec<(Option<PayloadChange>, PayloadEdit)> {
    let mut patches = Vec::new();
    let mut changes = Vec::new();
    for entries in entries() {
        patches.push((None, PayloadEdit { unset: entries.keys().cloned().collect(), set: Payload::new() }));
        patches.push((None, PayloadEdit { set: entries.clone(), unset: Vec::new() }));
        changes
            .extend([PayloadChange::Replace(entries.clone()), PayloadChange::Merge { path: None, entries }]);
    }
    for path in ["a", "a[]", "a.c", "a[].b", "\"a.b\"", "c"] {
        let path = JsonPath::parse(path).unwrap();
        changes.push(PayloadChange::Remove(vec![path.clone()]));
        changes.push(PayloadChange::Merge { path: Some(path), entries: entry("b", 1.into()) });
    }
    for change in changes {
        patches.push((Some(change.clone()), PayloadEdit::default()));
        patches.push((Some(change), PayloadEdit { set: entry("a.b", 1.into()), unset: Vec::new() }));
    }
    patches
}

fn patched(mut payload: Payload, change: Option<&PayloadChange>, edit: &PayloadEdit) -> Option<Payload> {
    change.map_or(Ok(()), |change| change.apply(&mut payload)).ok()?;
    edit.apply(&mut payload).ok().map(|()| payload)
}

#[test]
fn precondition_implies_the_filter_after_the_patch() {
    let spec = CollectionSpec::default();
    let payloads = payloads();
    let key = Key::Number(0);
    for source in ["a = 1 or c = 1", "a.b = 1", "a.b != 1", "exists a and c != 2", "value_count(a.b, 1, 1)"] {
        let filter = text::parse(source).unwrap();
        let required = CompiledFilter::new(&filter, &spec).unwrap();
        let mut permitted = 0;
        for (change, edit) in patches() {
            let effect = PatchEffect::new(change.as_ref(), &edit);
            let Some(condition) = effect.precondition(&filter, &spec) else { continue };
            let condition = CompiledFilter::new(&condition, &spec).unwrap();
            for before in payloads.iter().filter(|payload| condition.matches(&key, payload)) {
                let Some(after) = patched(before.clone(), change.as_ref(), &edit) else { continue };
                assert!(required.matches(&key, &after), "{source}: {before:?} {effect:?}");
                permitted += 1;
            }
        }
        assert!(permitted > 1_000, "{source}: {permitted}");
    }
}

fn hidden_values(payload: &Payload) -> Vec<Value> {
    let mut values = Vec::new();
    crate::record::visit_values(payload, &["a".to_owned(), "b".to_owned()], &mut |value| {
        values.push(value.clone());
        false
    });
    values
}

#[test]
fn hidden_field_is_neither_returned_nor_changed() {
    let restriction = narrow(None, "true", &["a.b"]).unwrap();
    let mut patches = patches();
    patches.retain(|(change, edit)| PatchEffect::new(change.as_ref(), edit).check(&restriction).is_ok());
    assert!(!patches.is_empty());
    for mut payload in payloads() {
        for (change, edit) in &patches {
            let Some(after) = patched(payload.clone(), change.as_ref(), edit) else { continue };
            assert_eq!(hidden_values(&after), hidden_values(&payload), "{change:?} {edit:?}");
        }
        let neighbour = payload.get("a.c").cloned();
        restriction.remove_hidden(&mut payload);
        assert!(hidden_values(&payload).is_empty(), "{payload:?}");
        assert_eq!(payload.get("a.c"), neighbour.as_ref());
    }
}
