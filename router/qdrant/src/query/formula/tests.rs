//! Compares scores with those of Qdrant's engine.

use std::sync::Arc;

use flotilla_model::filter::CompiledFilter;
use flotilla_model::query::formula::Formula;
use flotilla_model::record::Record;
use flotilla_proto::convert::value_from_wire;
use serde_json::json;

use super::*;

/// The points 1 to 6, as records with payloads.
fn records() -> Vec<Record> {
    let record = |n: u64| {
        let payload = json!({
            "n": n,
            "g": if n % 2 == 1 { "x" } else { "y" },
            "l": [n, n + 1],
            "one": [n],
            "o": {"x": n},
            "loc": {"lon": 0, "lat": n},
            "d": format!("2024-01-0{n}T00:00:00Z"),
            "s": "text",
        });
        let PayloadJson(mut payload) = serde_json::from_value(payload).unwrap();
        if n < 4 {
            payload.insert("opt".to_owned(), payload["n"].clone());
        }
        Record { payload, ..Record::new(n) }
    };
    (1..=6).map(record).collect()
}

/// Translates a formula over one prefetch with this form of scores, and parses it as the router does.
fn parse(formula: &Value, defaults: Value, scores: ScoreForm) -> Result<Formula, Failure> {
    let spec = CollectionSpec::default();
    let (wire, conditions) =
        translate(formula, Some(serde_json::from_value(defaults).unwrap()), &[scores], &spec)?;
    let conditions = conditions
        .into_iter()
        .map(|(name, filter)| (name, Arc::new(CompiledFilter::new(&filter, &spec).unwrap())));
    let parsed = flotilla_model::formula::parse(&wire.expression, 1, &conditions.collect(), &spec)
        .map_err(Failure::bad_input)?;
    let defaults = wire.defaults.into_iter().map(|(name, value)| (name, value_from_wire("", value).unwrap()));
    Ok(Formula { parsed, defaults: defaults.collect() })
}

/// Returns the scores of all points. The first prefetch found all of them with the score `1 / id`.
fn scores(formula: &Value, defaults: Value) -> Result<Vec<f32>, Failure> {
    let formula = parse(formula, defaults, ScoreForm::Same)?;
    let scores = records()
        .into_iter()
        .zip(1..)
        .map(|(record, id)| formula.score(&record, &[(0, 1.0 / f64::from(id))]));
    scores.map(|score| score.map(|score| score as f32).map_err(Failure::bad_input)).collect()
}

fn decay(kind: &str, mut parameters: Value) -> Value {
    parameters["x"] = json!("n");
    json!({kind: parameters})
}

#[test]
fn expressions_have_the_values_of_qdrant() {
    let none = || json!({});
    let is_x = json!({"key": "g", "match": {"value": "x"}});
    let seconds = json!({"sum": [{"datetime_key": "d"}, {"neg": {"datetime": "2024-01-01T00:00:00Z"}}]});
    let around_3 = |midpoint: f64| json!({"target": 3, "scale": 2, "midpoint": midpoint});
    for (formula, defaults, expected) in [
        (json!(2.5), none(), [2.5; 6]),
        (json!("$score"), none(), [1.0, 1.0 / 2.0, 1.0 / 3.0, 1.0 / 4.0, 1.0 / 5.0, 1.0 / 6.0]),
        (json!("$score[1]"), none(), [0.0; 6]),
        (json!("$score[1]"), json!({"$score[1]": 7}), [7.0; 6]),
        (json!("n"), none(), [1.0, 2.0, 3.0, 4.0, 5.0, 6.0]),
        (json!({"sum": ["one", "o.x"]}), none(), [2.0, 4.0, 6.0, 8.0, 10.0, 12.0]),
        (json!("opt"), json!({"opt": 9}), [1.0, 2.0, 3.0, 9.0, 9.0, 9.0]),
        (json!({"sum": ["n", {"mult": [10, is_x]}]}), none(), [11.0, 2.0, 13.0, 4.0, 15.0, 6.0]),
        (json!({"max": ["n", 3]}), none(), [3.0, 3.0, 3.0, 4.0, 5.0, 6.0]),
        (json!({"min": ["n", 3]}), none(), [1.0, 2.0, 3.0, 3.0, 3.0, 3.0]),
        (json!({"abs": {"neg": "n"}}), none(), [1.0, 2.0, 3.0, 4.0, 5.0, 6.0]),
        (json!({"pow": {"base": "n", "exponent": 2}}), none(), [1.0, 4.0, 9.0, 16.0, 25.0, 36.0]),
        (json!({"div": {"left": "n", "right": 2}}), none(), [0.5, 1.0, 1.5, 2.0, 2.5, 3.0]),
        (json!({"div": {"left": 1, "right": 0, "by_zero_default": 5}}), none(), [5.0; 6]),
        (json!({"div": {"left": 0, "right": 0}}), none(), [0.0; 6]),
        (json!({"mult": [0, "missing"]}), none(), [0.0; 6]),
        (json!({"acosh": "n"}), none(), [0.0, 1.316_96, 1.762_75, 2.063_44, 2.292_43, 2.477_89]),
        (json!({"sqrt": {"exp": {"ln": 4}}}), none(), [2.0; 6]),
        (json!({"log10": 1000}), none(), [3.0; 6]),
        (seconds, none(), [0.0, 86_400.0, 172_800.0, 259_200.0, 345_600.0, 432_000.0]),
        (json!({"datetime_key": "missing"}), json!({"missing": "2024-01-01"}), [1_704_067_200.0; 6]),
        (
            json!({"geo_distance": {"origin": {"lon": 0, "lat": 0}, "to": "loc"}}),
            none(),
            [111_195.08, 222_390.16, 333_585.25, 444_780.3, 555_975.4, 667_170.5],
        ),
        (
            json!({"geo_distance": {"origin": {"lon": 0, "lat": 0}, "to": "missing"}}),
            json!({"missing": {"lon": 1, "lat": 0}}),
            [111_195.08; 6],
        ),
        (decay("exp_decay", json!({})), none(), [0.5, 0.25, 0.125, 0.0625, 0.031_25, 0.015_625]),
        (
            decay("exp_decay", around_3(0.5)),
            none(),
            [0.5, 0.5_f32.sqrt(), 1.0, 0.5_f32.sqrt(), 0.5, 0.353_55],
        ),
        (decay("gauss_decay", around_3(0.1)), none(), [0.1, 0.562_34, 1.0, 0.562_34, 0.1, 0.005_62]),
        (decay("lin_decay", around_3(0.1)), none(), [0.1, 0.55, 1.0, 0.55, 0.1, 0.0]),
    ] {
        let scores = scores(&formula, defaults).unwrap();
        let is_near =
            |(score, expected): (&f32, &f32)| (score - expected).abs() <= 1e-5 + expected.abs() * 1e-6;
        assert!(scores.iter().zip(&expected).all(is_near), "{formula}: {scores:?}");
    }
}

#[test]
fn invalid_formulas_are_rejected() {
    let many = json!({"sum": vec![1; 1_000]});
    let filter = json!({"should": vec![json!({"is_null": {"key": "n"}}); 600]});
    for (formula, text) in [
        (json!("$scores"), "invalid variable `$scores`"),
        (json!("a..b"), "invalid JSON path"),
        (json!("l[][0]"), "the path `l[][0]` is not supported"),
        (json!({"max": []}), "`max` needs at least one operand"),
        (json!({"sum": 1}), "`sum` needs a list"),
        (json!({"neg": null}), "null is not an expression"),
        (json!({"square": 2}), "unknown field `square`"),
        (json!({"datetime": "soon"}), "\"soon\" is not a datetime"),
        (decay("exp_decay", json!({"scale": 0})), "scale should be non-zero positive, got 0"),
        (decay("exp_decay", json!({"midpoint": 1})), "midpoint should be in the range"),
        (many, "more than 1000 expressions"),
        (json!({"sum": [filter, filter]}), "more than 1000 expressions"),
        // The errors below depend on the points.
        (json!("missing"), "formula: record `1`: no value found for `missing`"),
        (json!("s"), "the value of `s` is not a number"),
        (json!("l"), "`l` has 2 values"),
        (json!({"datetime_key": "n"}), "the value of `n` is not a datetime"),
        (json!({"div": {"left": 1, "right": 0}}), "`div` has no finite result"),
        (json!({"sqrt": -1}), "`sqrt` has no finite result"),
        (json!({"mult": [1e38, 1e38]}), "record `1`: the score is not finite"),
    ] {
        let failure = scores(&formula, json!({})).unwrap_err();
        assert!(failure.code.as_u16() == 400 && failure.text.contains(text), "{formula}: {failure:?}");
    }
}

#[test]
fn scores_have_the_form_of_qdrant() {
    let record = Record::new(1);
    for (form, score, expected) in [
        (ScoreForm::Negated, -2.0, 2.0),
        (ScoreForm::Constant(1.0), 0.25, 1.0),
        (ScoreForm::Constant(0.0), 1.0, 0.0),
    ] {
        for (defaults, default) in
            [(json!({}), 0.0), (json!({"$score": 7}), 7.0), (json!({"$score[0]": -0.5}), -0.5)]
        {
            let formula = parse(&json!("$score"), defaults, form).unwrap();
            assert_eq!(formula.score(&record, &[(0, score)]), Ok(expected), "{form:?}");
            assert_eq!(formula.score(&record, &[]), Ok(default), "{form:?}");
        }
    }
}

#[test]
fn only_the_required_fields_are_read() {
    let fields = |formula: Value| {
        let formula = parse(&formula, json!({}), ScoreForm::Same).unwrap();
        (formula.needs_payload(), formula.fields())
    };
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    assert_eq!(fields(json!("$score")), (false, vec![]));
    assert_eq!(fields(json!({"sum": ["b", "a.c", "b"]})), (true, names(&["a.c", "b"])));
    assert_eq!(fields(json!({"sum": ["b", {"has_id": [1]}]})), (true, vec![]));
}
