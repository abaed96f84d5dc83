//! Countermeasures against memory pressure, in steps. Contains only pure functions.

/// A set of countermeasures. Each step includes all earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display(rename_all = "snake_case")]
#[repr(u8)]
pub enum PressureStep {
    /// No countermeasures.
    #[default]
    Normal,
    /// Growing segments are sealed early.
    SealEarly,
    /// Writes that need memory are rejected.
    RefuseWrites,
    /// Graph builds and merges do not start.
    StopBuilds,
    /// Caches are emptied and disabled, and running builds are canceled.
    DropCaches,
    /// Nothing is stored for later reads, and fewer reads run at the same time.
    FromDisk,
}

/// All steps in order.
pub const PRESSURE_STEPS: [PressureStep; 6] = [
    PressureStep::Normal,
    PressureStep::SealEarly,
    PressureStep::RefuseWrites,
    PressureStep::StopBuilds,
    PressureStep::DropCaches,
    PressureStep::FromDisk,
];

/// A step ends when the pressure has fallen this far below its threshold.
const HYSTERESIS: f64 = 0.1;

impl PressureStep {
    /// Returns the pressure at which the step begins.
    pub fn threshold(self) -> f64 {
        match self {
            PressureStep::Normal => 0.0,
            PressureStep::SealEarly => 0.7,
            PressureStep::RefuseWrites => 0.8,
            PressureStep::StopBuilds => 0.85,
            PressureStep::DropCaches => 0.9,
            PressureStep::FromDisk => 0.95,
        }
    }

    /// Returns the next step for this pressure. Higher steps begin immediately. A step only ends when the
    /// pressure is 0.1 below its threshold, to prevent frequent changes.
    #[must_use]
    pub fn next(self, pressure: f64) -> PressureStep {
        let rising = Self::reached(pressure, 0.0).unwrap_or_default();
        let retained = Self::reached(pressure, HYSTERESIS).unwrap_or_default();
        rising.max(self.min(retained))
    }

    /// Returns the highest step whose threshold, lowered by `margin`, the pressure reaches.
    fn reached(pressure: f64, margin: f64) -> Option<PressureStep> {
        PRESSURE_STEPS.iter().rev().find(|step| pressure >= step.threshold() - margin).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_begin_immediately_and_end_with_hysteresis() {
        use PressureStep::*;
        for (step, pressure, next) in [
            (Normal, 0.0, Normal),
            (Normal, 0.69, Normal),
            (Normal, 0.7, SealEarly),
            (Normal, 0.8, RefuseWrites),
            (Normal, 1.0, FromDisk),
            (Normal, 7.5, FromDisk),
            (SealEarly, 0.61, SealEarly),
            (SealEarly, 0.59, Normal),
            (RefuseWrites, 0.85, StopBuilds),
            (RefuseWrites, 0.71, RefuseWrites),
            (RefuseWrites, 0.69, SealEarly),
            (StopBuilds, 0.76, StopBuilds),
            (StopBuilds, 0.74, RefuseWrites),
            (StopBuilds, 0.9, DropCaches),
            (DropCaches, 0.81, DropCaches),
            (DropCaches, 0.79, StopBuilds),
            (FromDisk, 0.86, FromDisk),
            (FromDisk, 0.84, DropCaches),
            (FromDisk, 0.3, Normal),
        ] {
            assert_eq!(step.next(pressure), next, "{step:?} at {pressure}");
        }
    }

    #[test]
    fn rising_and_falling_pressure_visits_each_step_once() {
        let mut step = PressureStep::Normal;
        let mut steps = vec![PressureStep::Normal];
        let rising = (0..=100).map(|percent| f64::from(percent) / 100.0);
        for pressure in rising.clone().chain(rising.rev()) {
            let next = step.next(pressure);
            if next != step {
                steps.push(next);
            }
            step = next;
            assert_eq!(step.next(pressure), step, "the step does not change again at {pressure}");
        }
        let falling = PRESSURE_STEPS.iter().rev().skip(1).copied();
        assert_eq!(steps, PRESSURE_STEPS.iter().copied().chain(falling).collect::<Vec<_>>());
    }
}
