//! Checks the options of a search that control its effort.

use flotilla_model::Violation;
use flotilla_model::limits::{EF_MAX, OVERSAMPLING_MAX};
use flotilla_model::schema::TargetRecall;

use crate::v1;

/// Checks the ranges of `ef`, `target_recall` and `oversampling`, and rejects invalid combinations.
pub fn check_search_effort(request: &v1::SearchRequest) -> Result<(), Violation> {
    if request.ef > EF_MAX {
        return Err(Violation::range("ef", 0, EF_MAX, request.ef));
    }
    if let Some(times) = request.oversampling {
        let reject = |reason: String| Err(Violation::new("oversampling", reason));
        // The range does not contain NaN.
        if !(1.0..=OVERSAMPLING_MAX).contains(&times) {
            return reject(format!("must be 1 to {OVERSAMPLING_MAX}, got {times}"));
        }
        if request.exact {
            return reject("cannot be combined with exact".to_owned());
        }
    }
    let Some(target) = request.target_recall else { return Ok(()) };
    TargetRecall::from_field("target_recall", target)?;
    let reject = |reason: String| Err(Violation::new("target_recall", reason));
    if let Some(times) = request.oversampling {
        return reject(format!("cannot be combined with oversampling, which is {times}"));
    }
    match (request.ef, request.exact) {
        (0, false) => Ok(()),
        (0, true) => reject("cannot be combined with exact".to_owned()),
        (ef, _) => {
            reject(format!("cannot be combined with ef, which is {ef}: both determine the search effort"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversampling_is_checked() {
        let check = |times: f32, exact, target_recall| {
            let oversampling = Some(times);
            let request =
                v1::SearchRequest { oversampling, exact, target_recall, ef: 0, ..Default::default() };
            check_search_effort(&request).map_err(|violation| (violation.field, violation.description))
        };
        for times in [1.0, 2.5, 100.0] {
            assert_eq!(check(times, false, None), Ok(()));
        }
        for times in [0.0, 0.999, -1.0, 100.1, f32::NAN, f32::INFINITY] {
            let (field, description) = check(times, false, None).unwrap_err();
            assert!(
                field == "oversampling" && description.contains(&format!("got {times}")),
                "{description}"
            );
        }
        assert_eq!(check(2.0, true, None).unwrap_err().0, "oversampling");
        assert_eq!(check(2.0, false, Some(0.9)).unwrap_err().0, "target_recall");
    }

    #[test]
    fn target_recall_is_checked() {
        let check = |target: f32, ef, exact| {
            let request = v1::SearchRequest { target_recall: Some(target), ef, exact, ..Default::default() };
            check_search_effort(&request).map_err(|violation| (violation.field, violation.description))
        };
        for target in [f32::MIN_POSITIVE, 0.95, 1.0] {
            assert_eq!(check(target, 0, false), Ok(()));
        }
        for target in [0.0, -0.5, 1.000_001, f32::NAN, f32::INFINITY] {
            let (field, description) = check(target, 0, false).unwrap_err();
            assert!(
                field == "target_recall" && description.contains(&format!("got {target}")),
                "{description}"
            );
        }
        assert!(check(0.9, 64, false).unwrap_err().1.contains("64"));
        assert!(check(0.9, 0, true).unwrap_err().1.contains("exact"));
        assert_eq!(check(0.9, EF_MAX + 1, false).unwrap_err().0, "ef");
    }
}
