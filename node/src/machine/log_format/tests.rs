//! Pins the bytes of each layout. Logs of older versions contain them.

use flotilla_model::filter::Filter;
use flotilla_model::ids::CollectionId;
use flotilla_model::patch::PayloadEdit;
use flotilla_model::payload_change::PatchOptions;
use flotilla_model::record::Key;
use flotilla_storage::StoredRow;

use super::*;
use crate::machine::RequestId;
use crate::machine::command::*;
use crate::machine::derived_vectors::DerivedVectors;
use crate::machine::moves::MoveStep;
use crate::machine::replacements::ReplacementStep;

/// One row with the key `[9]`, no vectors and an empty payload.
const ROWS: &[u8] = &[1, 1, 9, 0, 1, 0];
/// The same with the condition `Version(5)`.
const ROWS_IF: &[u8] = &[1, 2, 5, 1, 9, 0, 1, 0];
const PATCHES: &[u8] = &[1, 1, 9, 0, 1, 1, b'u', 0, 1, 3, 1, 5];
const EDIT: &[u8] = &[0, 1, 1, b'u'];
const RULES: &[u8] = &[0, 1, 1, b'l', 1];
const FILTER: &[u8] = &[2, 1, 0];

fn filter() -> Filter {
    Filter::Not(Box::new(Filter::Any(Vec::new())))
}

fn edit() -> PayloadEdit {
    PayloadEdit { unset: vec!["u".into()], ..Default::default() }
}

fn rules() -> PayloadRules {
    PayloadRules { lenient_fields: ["l".into()].into(), strict: true, ..Default::default() }
}

fn conditions(filter: Option<Filter>) -> Option<UpsertConditions> {
    Some(UpsertConditions { by_row: vec![WriteCondition::Version(5)], filter, fields: FieldTypes::new() })
}

fn upsert(conditions: Option<UpsertConditions>, records_max: Option<u64>) -> Operation {
    Operation::Upsert(Upsert { rows: vec![StoredRow::of_key(vec![9], 0)], conditions, records_max })
}

fn patch_keys(condition: Option<Filter>, author: Author) -> Operation {
    let row =
        PatchRow { key: vec![9], edit: edit(), vectors: vec![], unset_vectors: vec![3], if_version: Some(5) };
    Operation::Patch(PatchTarget::Keys(vec![row], PatchOptions { condition, change: None }, author), rules())
}

fn patch_matching(step: Option<PatchStep>, rules: PayloadRules) -> Operation {
    Operation::Patch(
        PatchTarget::Matching(FilterPatch { filter: filter(), edit: edit(), layout: 8 }, step),
        rules,
    )
}

fn delete_matching(filter: Filter) -> Operation {
    Operation::Delete(DeleteTarget::Matching { filter, fields: FieldTypes::new(), layout: 8 })
}

fn command(body: Operation) -> Command {
    Command::new(CollectionId::from_u128(7), Some(RequestId { client: 3, serial: 4, content_hash: 5 }), body)
}

/// Returns the entry of a [`command`] whose operation consists of these parts.
fn entry(version: u8, parts: &[&[u8]]) -> Vec<u8> {
    [&[version, 16][..], &7_u128.to_be_bytes(), &[1, 3, 4, 5], &parts.concat(), &[0]].concat()
}

#[track_caller]
fn check(operation: Operation, entry: Vec<u8>) {
    assert!(is_unbounded(&entry) || !operation.needs_evaluation());
    let command = command(operation);
    assert_eq!(Command::decode(&entry).unwrap(), command);
    assert_eq!(Command::decode(&command.encode().unwrap()).unwrap(), command);
}

#[test]
fn versions_7_and_9_have_one_layout_for_each_operation() {
    let cases: [(Operation, &[&[u8]]); 6] = [
        (upsert(None, None), &[&[0], ROWS, &[0, 0]]),
        (upsert(conditions(Some(filter())), Some(99)), &[&[0], ROWS, &[1, 1, 2, 5, 1], FILTER, &[0, 1, 99]]),
        (patch_keys(None, Author::Server), &[&[1, 0], PATCHES, &[0, 0, 1], RULES]),
        (patch_matching(None, rules()), &[&[1, 1], FILTER, EDIT, &[8, 0], RULES]),
        (Operation::Delete(DeleteTarget::Keys(vec![Key::Number(9)])), &[&[2, 0, 1, 0, 9]]),
        (delete_matching(filter()), &[&[2, 1], FILTER, &[0, 8]]),
    ];
    for (operation, parts) in cases {
        let mut expected = entry(7, parts);
        // No evaluation, and no limit for rejected records.
        expected.insert(1, 0);
        expected.push(0);
        let command = command(operation);
        assert_eq!(Command::decode(&expected).as_ref(), Ok(&command));

        if matches!(command.body, Operation::Patch(..)) {
            // The rules end with no derived vectors, the highest number of vectors, and no updates.
            let end = expected.len() - 2;
            expected.splice(end..end, [&[0][..], &[0xff; 9], &[1, 0, 0]].concat());
        }
        expected[0] = 9;
        // No stamp, and no patches in place.
        expected.extend([0, 0]);
        assert_eq!(command.encode().unwrap(), expected);
    }
}

#[test]
fn upserts_keep_their_layouts() {
    check(upsert(None, None), entry(4, &[&[0], ROWS]));
    check(upsert(conditions(None), None), entry(4, &[&[5], ROWS_IF]));
    check(upsert(None, Some(99)), entry(4, &[&[10, 99, 0], ROWS]));
    check(upsert(conditions(None), Some(99)), entry(4, &[&[10, 99, 1], ROWS_IF]));
    check(upsert(conditions(Some(filter())), None), entry(4, &[&[12], ROWS_IF, FILTER, &[0, 0]]));
    check(upsert(conditions(Some(filter())), Some(99)), entry(4, &[&[12], ROWS_IF, FILTER, &[0, 1, 99]]));
}

#[test]
fn patches_keep_their_layouts() {
    check(patch_keys(None, Author::User), entry(4, &[&[6], PATCHES, RULES]));
    check(patch_keys(Some(filter()), Author::User), entry(4, &[&[11], PATCHES, RULES, &[1], FILTER, &[0]]));
    check(patch_keys(None, Author::Server), entry(6, &[&[14], PATCHES, RULES, &[0, 0]]));
    check(patch_matching(None, rules()), entry(4, &[&[7], FILTER, EDIT, RULES, &[8]]));
    let change = patch_matching(Some(PatchStep::Change(vec![Key::Number(9)])), rules());
    check(change, entry(4, &[&[13], FILTER, EDIT, RULES, &[8, 0, 1, 0, 9]]));
    let finish = patch_matching(Some(PatchStep::Finish { affected: 2, rejected: 3 }), rules());
    check(finish, entry(4, &[&[13], FILTER, EDIT, RULES, &[8, 1, 2, 3]]));
}

#[test]
fn derived_vectors_follow_the_command() {
    let derived = DerivedVectors {
        fields: [(2, vec!["t".into()])].into(),
        slots: 3,
        text_hashes: [((0, 2), 77)].into(),
    };
    let mut entry = entry(4, &[&[7], FILTER, EDIT, RULES, &[8]]);
    entry.extend([1, 2, 1, 1, b't', 3, 1, 0, 2, 77]);
    check(patch_matching(None, PayloadRules { derived, ..rules() }), entry);
}

#[test]
fn rules_for_patches_in_place_follow_the_command() {
    let updates = [(0, flotilla_model::patch::Patch::new(9).increment("n", 1).updates)].into();
    let Operation::Patch(target, _) = patch_keys(None, Author::User) else { unreachable!() };
    let in_place = flotilla_storage::InPlace {
        replaced_vectors: ["t".into()].into(),
        reads_rows: false,
        omits_values: true,
        rows: [(vec![9], (6, StoredRow::of_key(vec![9], 0)))].into(),
    };
    let derived = DerivedVectors { slots: 3, ..DerivedVectors::default() };
    let body =
        Operation::Patch(target, PayloadRules { updates, derived, compares_notations: true, ..rules() });
    let mut command = Command { in_place: Some(in_place), ..command(body) };
    let mut expected = entry(8, &[&[1, 0], PATCHES, &[0, 0, 0], RULES]);
    expected.insert(1, 0);
    // No limit for rejected records, the derived vectors, the updates, no stamp, and the rules.
    let parts: [&[u8]; 6] = [
        &[0],
        &[1, 0, 3, 0],
        &[1, 0, 1, 1, b'n', 2, 2, 0, 0],
        &[0],
        &[1, 1, 1, b't', 0, 1, 1, 1, 9, 6],
        &ROWS[1..],
    ];
    expected.extend(parts.concat());
    assert_eq!(Command::decode(&expected).as_ref(), Ok(&command));
    let encoded = command.encode().unwrap();
    if let Operation::Patch(_, rules) = &mut command.body {
        rules.compares_notations = false;
    }
    assert_eq!(Command::decode(&encoded), Ok(command));
}

#[test]
fn other_operations_keep_their_layouts() {
    check(Operation::Delete(DeleteTarget::Keys(vec![Key::Number(9)])), entry(4, &[&[1, 1, 0, 9]]));
    check(Operation::Digest { deep: true }, entry(4, &[&[2, 1]]));
    check(delete_matching(filter()), entry(4, &[&[3], FILTER, &[0, 8]]));
    check(Operation::Move(MoveStep::Freeze { id: 5 }), entry(4, &[&[4, 2, 5]]));
    check(Operation::Move(MoveStep::RaiseVersions { id: 5, version_max: 6 }), entry(6, &[&[4, 9, 5, 6]]));
    check(Operation::Expire { until_ms: 5, keys: vec![vec![9]] }, entry(4, &[&[8, 5, 1, 1, 9]]));
    let settle = Operation::Replace(ReplacementStep::Settle { id: (2, 3), generation: 4 });
    check(settle, entry(4, &[&[9, 2, 2, 3, 4]]));
    let stage = |version| {
        Operation::Replace(ReplacementStep::Stage {
            id: (2, 3),
            sequence: 4,
            rows: vec![StoredRow::of_key(vec![9], version)],
        })
    };
    check(stage(0), entry(4, &[&[9, 1, 2, 3, 4], ROWS]));
    check(stage(5), entry(6, &[&[9, 1, 2, 3, 4], &[1, 10, 0xff], &5_u64.to_le_bytes(), &[9, 0, 1, 0]]));
}

#[test]
fn long_words_count_only_in_commands_of_the_newer_version() {
    let words = |query| {
        Filter::All(vec![Filter::Not(Box::new(Filter::Match { field: "t".to_owned(), query, any: false }))])
    };
    let delete = |query| command(delete_matching(words(query)));
    let long = || format!("commit {}", "a".repeat(40));
    let filter = postcard::to_vec(&words(long())).unwrap();
    let decode = |version| Command::decode(&entry(version, &[&[3], &filter, &[0, 8]])).unwrap();
    assert_eq!(decode(4), delete(format!("commit {}", " ".repeat(40))));
    assert_eq!(decode(5), delete(long()));
    // Version 0.1.0 lacks this layout.
    let patch = patch_keys(Some(words(long())), Author::User);
    check(patch, entry(4, &[&[11], PATCHES, RULES, &[1], &filter, &[0]]));
}
