//! Measures the recall of live searches: the share of the nearest records that they return.
//!
//! At intervals, the node compares the result of one search with an exact scan of the same view. The search
//! does not wait for the comparison. A node runs one comparison at a time and skips samples in the meantime.
//! [`RecallMonitor`] stores the newest samples of each vector, whatever their limits were. Only searches that
//! must reach the target recall of the vector count.
//!
//! **Correction.** The monitor also sums up by how much the samples miss the target (CUSUM: Page, Biometrika
//! 1954). Each whole unit of this deficit raises the effort by one step, and better samples lower it again.
//! The replicas of a partition exchange their efforts with the read indexes, and all use the highest one.
//! Otherwise two pages of one search could be parts of different rankings.

mod window;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_model::schema::{CollectionSpec, IndexKind};
use flotilla_proto::peer::SearchEffort;
use flotilla_query::{PartitionSearch, RecallGoal, SearchResult};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub use self::window::RecallEstimate;
use self::window::SampleWindow;

/// Allows 5 steps, which together multiply the effort by about 5.
const DEFICIT_MAX: f64 = 5.9;
/// With a higher target, good samples would need days to lower the effort again.
const CORRECTED_TARGET_MAX: f64 = 0.98;
/// The effort of another replica counts for this time after its last report.
const ADOPTED_AGE_MAX: Duration = Duration::from_secs(5);

/// Settings of the recall measurement, and the permit that limits the comparisons of a node.
#[derive(Clone, Debug)]
pub struct RecallSampling {
    /// Interval between the samples of a vector in a replica. Zero disables the measurement.
    pub every: Duration,
    permits: Arc<Semaphore>,
}

impl RecallSampling {
    /// Allows one comparison at a time.
    pub fn new(every: Duration) -> RecallSampling {
        RecallSampling { every, permits: Arc::new(Semaphore::new(1)) }
    }
}

/// The measured recall of the vectors of one replica.
#[derive(Debug)]
pub struct RecallMonitor {
    sampling: RecallSampling,
    vectors: Mutex<BTreeMap<String, VectorRecall>>,
    /// The highest effort of the other replicas for each vector, with the time of its report.
    adopted: Mutex<BTreeMap<String, (SearchEffort, Instant)>>,
}

#[derive(Debug)]
struct VectorRecall {
    settings: RecallSettings,
    last: Instant,
    window: SampleWindow,
    deficit: f64,
}

/// The settings that determine the recall of a vector. Samples are only valid for the settings of their
/// searches.
#[derive(Clone, Copy, Debug, PartialEq)]
struct RecallSettings {
    /// Distinguishes a vector from a dropped one of the same name.
    ordinal: usize,
    index: IndexKind,
    target: f32,
}

impl RecallSettings {
    /// Returns `None` unless the vector has an approximate index. `records` is the number of live records of
    /// the partition.
    fn new(spec: &CollectionSpec, vector: &str, records: u64) -> Option<RecallSettings> {
        let index =
            spec.vectors.get(vector).map(|spec| spec.index).filter(|index| *index != IndexKind::Flat)?;
        let target = spec.target_recall(vector, records.saturating_mul(u64::from(spec.partitions)));
        Some(RecallSettings { ordinal: spec.vector_ordinal(vector)?, index, target })
    }
}

/// Whether the search must reach the `target` of its vector, because it sets no effort and no lower target.
fn must_reach(search: &PartitionSearch, target: f32) -> bool {
    search.recall_goal == RecallGoal::Collection
        && search.oversampling.is_none()
        && search.target_recall.is_none_or(|own| own >= target)
}

/// A search that will be compared with an exact scan.
#[derive(Debug)]
pub(super) struct RecallSample {
    recall: Weak<RecallMonitor>,
    vector: String,
    fingerprint: u64,
    _permit: OwnedSemaphorePermit,
}

impl RecallMonitor {
    pub(super) fn new(sampling: RecallSampling) -> Arc<RecallMonitor> {
        Arc::new(RecallMonitor { sampling, vectors: Mutex::default(), adopted: Mutex::default() })
    }

    /// Returns the recall of each vector with an approximate index. `records` is the number of live records
    /// of the partition.
    pub(super) fn estimates(&self, spec: &CollectionSpec, records: u64) -> BTreeMap<String, RecallEstimate> {
        let vectors = self.vectors.lock();
        let empty = SampleWindow::default();
        let estimates = spec.vectors.keys().filter_map(|name| {
            let settings = RecallSettings::new(spec, name, records)?;
            let current = vectors.get(name).filter(|vector| vector.settings == settings);
            Some((name.clone(), current.map_or(&empty, |vector| &vector.window).estimate(settings.target)))
        });
        estimates.collect()
    }

    /// Returns the value for [`PartitionSearch::extra_effort`].
    pub(super) fn extra_effort(&self, search: &PartitionSearch) -> u8 {
        let vectors = self.vectors.lock();
        let vector = vectors.get(&search.vector).filter(|vector| must_reach(search, vector.settings.target));
        let adopted = self.adopted.lock();
        let other =
            adopted.get(&search.vector).filter(|(effort, _)| must_reach(search, effort.target_recall));
        vector.map_or(0, |vector| vector.deficit as u8).max(other.map_or(0, |(effort, _)| effort.steps as u8))
    }

    /// Returns the additional efforts that the samples of this replica require.
    pub(super) fn own_efforts(&self, partition: u64) -> Vec<SearchEffort> {
        let vectors = self.vectors.lock();
        // A replica without further searches would never lower its deficit.
        let age_max = self.sampling.every.saturating_mul(10);
        let raised =
            vectors.iter().filter(|(_, vector)| vector.deficit >= 1.0 && vector.last.elapsed() < age_max);
        let efforts = raised.map(|(name, vector)| SearchEffort {
            partition,
            vector: name.clone(),
            steps: vector.deficit as u32,
            target_recall: vector.settings.target,
        });
        efforts.collect()
    }

    pub(super) fn adopted_efforts(&self) -> Vec<SearchEffort> {
        self.adopted.lock().values().map(|(effort, _)| effort.clone()).collect()
    }

    /// Adds those of the `efforts` of another node that belong to this `partition`.
    pub(super) fn adopt_efforts(&self, partition: u64, efforts: &[SearchEffort]) {
        let mut adopted = self.adopted.lock();
        adopted.retain(|_, (_, at)| at.elapsed() < ADOPTED_AGE_MAX);
        for effort in efforts.iter().filter(|effort| effort.partition == partition) {
            if adopted.get(&effort.vector).is_none_or(|(known, _)| known.steps <= effort.steps) {
                adopted.insert(effort.vector.clone(), (effort.clone(), clock::now()));
            }
        }
    }

    /// Returns a sample if the search relies on the target, the interval of its vector has passed, and no
    /// other comparison is running.
    pub(super) fn sample(
        self: &Arc<RecallMonitor>,
        search: &PartitionSearch,
        spec: &CollectionSpec,
        records: u64,
    ) -> Option<RecallSample> {
        let every = self.sampling.every;
        let mut vectors = self.vectors.lock();
        if every.is_zero() || vectors.get(&search.vector).is_some_and(|vector| vector.last.elapsed() < every)
        {
            return None;
        }
        let settings = RecallSettings::new(spec, &search.vector, records)
            .filter(|settings| must_reach(search, settings.target))?;
        let permit = self.sampling.permits.clone().try_acquire_owned().ok()?;
        let former = vectors.remove(&search.vector).filter(|vector| vector.settings == settings);
        let (window, deficit) = former.map(|vector| (vector.window, vector.deficit)).unwrap_or_default();
        vectors.insert(search.vector.clone(), VectorRecall { settings, last: clock::now(), window, deficit });
        // The hash of a filter can reach a checkpoint of the meter.
        drop(vectors);
        Some(RecallSample {
            recall: Arc::downgrade(self),
            vector: search.vector.clone(),
            fingerprint: search.fingerprint(),
            _permit: permit,
        })
    }
}

impl RecallSample {
    /// Whether the replica was closed, so that the comparison can stop.
    pub(super) fn is_canceled(&self) -> bool {
        self.recall.strong_count() == 0
    }

    /// Compares the results and adds the recall to the samples. Hits at the distance of the last exact hit
    /// count as correct. Only the first `hits` are compared, because the others are rarely among the best of
    /// the collection.
    pub(super) fn compare(&self, result: &SearchResult, exact: &SearchResult, hits: usize) {
        let share = exact.hits.len().min(hits);
        let Some(furthest) = exact.hits[..share].last() else { return };
        let distances = result.hits.iter().map(|hit| hit.distance);
        let correct =
            distances.filter(|distance| *distance <= furthest.distance || distance.is_nan()).count();
        if let Some(recall) = self.recall.upgrade()
            && let Some(vector) = recall.vectors.lock().get_mut(&self.vector)
        {
            let recall = (correct as f64 / share as f64).min(1.0);
            if !vector.window.contains(self.fingerprint) {
                let target = f64::from(vector.settings.target).min(CORRECTED_TARGET_MAX);
                vector.deficit = (vector.deficit + target - recall).clamp(0.0, DEFICIT_MAX);
            }
            vector.window.add(self.fingerprint, recall);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Key;
    use flotilla_model::schema::{CollectionChange, Distance, Hnsw, VectorSpec};
    use flotilla_query::PartialHit;

    use super::*;

    fn result_of(distances: &[f32]) -> SearchResult {
        let hit = |(key, distance): (u64, &f32)| PartialHit {
            key: Key::Number(key),
            distance: *distance,
            version: 1,
            segment: 0,
            row: 0,
        };
        SearchResult { hits: (0..).zip(distances).map(hit).collect(), ..SearchResult::default() }
    }

    fn spec() -> CollectionSpec {
        let indexes = [("a", IndexKind::default()), ("b", IndexKind::default()), ("flat", IndexKind::Flat)];
        let vectors =
            indexes.map(|(name, index)| (name.to_owned(), VectorSpec::new(1, Distance::Dot, index)));
        CollectionSpec { name: "c".into(), partitions: 2, vectors: vectors.into(), ..Default::default() }
    }

    /// Returns a search without options.
    fn search(vector: &str) -> PartitionSearch {
        PartitionSearch {
            vector: vector.to_owned(),
            ef: Hnsw::default().ef_search as usize,
            recall_goal: RecallGoal::Collection,
            ..PartitionSearch::default()
        }
    }

    fn monitor() -> Arc<RecallMonitor> {
        RecallMonitor::new(RecallSampling::new(Duration::from_secs(3_600)))
    }

    fn sample(recall: &Arc<RecallMonitor>, vector: &str) -> Option<RecallSample> {
        recall.sample(&search(vector), &spec(), 0)
    }

    fn mean(recall: &RecallMonitor, vector: &str) -> Option<f32> {
        recall.estimates(&spec(), 0)[vector].mean
    }

    #[test]
    fn comparisons_are_limited_in_number_and_rate() {
        let recall = monitor();
        let running = sample(&recall, "a").unwrap();
        assert!(sample(&recall, "b").is_none(), "a comparison is running");
        drop(running);
        assert!(sample(&recall, "a").is_none(), "the interval has not passed");
        assert!(sample(&recall, "b").is_some(), "each vector has its own interval");

        let shared = RecallSampling::new(Duration::from_nanos(1));
        let [one, other] = [RecallMonitor::new(shared.clone()), RecallMonitor::new(shared)];
        let running = sample(&one, "a").unwrap();
        assert!(sample(&other, "a").is_none() && !running.is_canceled());
        drop(one);
        assert!(running.is_canceled());
        drop(running);
        assert!(sample(&other, "a").is_some());
        assert!(sample(&RecallMonitor::new(RecallSampling::new(Duration::ZERO)), "a").is_none());
    }

    #[test]
    fn replicas_search_with_the_highest_effort_of_their_partition() {
        let [measuring, other] = [monitor(), monitor()];
        drop(sample(&measuring, "a"));
        measuring.vectors.lock().get_mut("a").unwrap().deficit = 2.5;
        other.adopt_efforts(8, &measuring.own_efforts(7));
        assert_eq!(other.extra_effort(&search("a")), 0);
        other.adopt_efforts(7, &measuring.own_efforts(7));
        assert_eq!(["a", "b"].map(|vector| other.extra_effort(&search(vector))), [2, 0]);
        assert_eq!(other.own_efforts(7), []);
    }

    #[test]
    fn recall_is_the_share_of_correct_hits() {
        let recall = monitor();
        let sample = sample(&recall, "a").unwrap();
        let exact = result_of(&[1.0, 2.0, 3.0, 4.0]);
        sample.compare(&result_of(&[]), &result_of(&[]), 1);
        assert_eq!(mean(&recall, "a"), None);
        sample.compare(&result_of(&[1.0, 2.0, 9.0]), &exact, 2);
        assert_eq!(mean(&recall, "a"), Some(1.0), "only the share of the partition is compared");
        sample.compare(&result_of(&[1.0, 2.0, 9.0]), &exact, 4);
        assert_eq!((mean(&recall, "a"), mean(&recall, "b")), (Some(0.5), None));
        sample.compare(&result_of(&[4.0; 4]), &exact, 4);
        assert_eq!(mean(&recall, "a"), Some(1.0), "ties are correct");
    }

    #[test]
    fn effort_follows_the_measured_recall() {
        let recall = monitor();
        let mut sample = sample(&recall, "a").unwrap();
        let exact = result_of(&[1.0, 2.0]);
        let mut effort_after = |samples, distances: &[f32]| {
            for _ in 0..samples {
                sample.fingerprint += 1;
                // The repetition of a search does not count.
                (0..2).for_each(|_| sample.compare(&result_of(distances), &exact, 2));
            }
            recall.extra_effort(&search("a"))
        };
        assert_eq!([1, 2, 100].map(|samples| effort_after(samples, &[1.0, 9.0])), [0, 1, 5]);
        assert_eq!(recall.extra_effort(&PartitionSearch { recall_goal: RecallGoal::Ef, ..search("a") }), 0);
        assert_eq!([100, 200].map(|samples| effort_after(samples, &[1.0, 2.0])), [3, 0]);
    }

    #[test]
    fn only_searches_that_rely_on_the_target_are_sampled() {
        for (search, is_sampled) in [
            (search("a"), true),
            (PartitionSearch { target_recall: Some(0.99), ..search("a") }, true),
            (PartitionSearch { target_recall: Some(0.9), ..search("a") }, false),
            (PartitionSearch { oversampling: Some(1.0), ..search("a") }, false),
            (PartitionSearch { recall_goal: RecallGoal::Ef, ..search("a") }, false),
            (search("flat"), false),
        ] {
            assert_eq!(monitor().sample(&search, &spec(), 0).is_some(), is_sampled, "{search:?}");
        }
    }

    #[test]
    fn new_settings_discard_the_samples() {
        let recall = monitor();
        sample(&recall, "a").unwrap().compare(&result_of(&[]), &result_of(&[1.0]), 1);
        let target_and_samples = |spec: &CollectionSpec, records| {
            let estimate = recall.estimates(spec, records)["a"];
            (estimate.target, estimate.samples)
        };
        assert_eq!(target_and_samples(&spec(), 100_000), (0.98, 1));
        assert_eq!(target_and_samples(&spec(), 100_001), (0.95, 0), "two partitions");
        let none = CollectionChange::default;
        let add_vectors = [("a".to_owned(), spec().vectors["a"])].into();
        for (change, target) in [
            (CollectionChange { target_recalls: [("a".into(), "0.5".parse().ok())].into(), ..none() }, 0.5),
            (CollectionChange { ef_search: [("a".into(), 400)].into(), ..none() }, 0.98),
            (CollectionChange { drop_vectors: vec!["a".into()], add_vectors, ..none() }, 0.98),
        ] {
            assert_eq!(target_and_samples(&spec().changed(change).unwrap(), 0), (target, 0));
        }
    }
}
