//! Each fault leads back to the processor, with one log line and a count.

use std::cell::Cell;
use std::ops::Range;

use flotilla_index::byte_vectors::BoundTerms;
use flotilla_index::rows::RowReader;
use tracing::span::{Attributes, Id, Record};

use super::*;

thread_local! {
    static WARNINGS: Cell<usize> = const { Cell::new(0) };
}

struct WarningCounter;

impl tracing::Subscriber for WarningCounter {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() <= tracing::Level::WARN
    }
    fn event(&self, _: &tracing::Event<'_>) {
        WARNINGS.set(WARNINGS.get() + 1);
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Checks the device that `fail` returns. `fail` receives a block with 4 MB of codes.
fn assert_fallback(reason: &str, fail: impl FnOnce(VectorBlock<'_>) -> Gpu) -> Gpu {
    static COUNTER: std::sync::Once = std::sync::Once::new();
    COUNTER.call_once(|| tracing::subscriber::set_global_default(WarningCounter).unwrap());
    WARNINGS.set(0);
    let sample = Sample::random(50_000, 8, Distance::Dot, 1);
    let block = sample.block().unwrap();
    let gpu = fail(block);
    gpu.log_selection();
    assert!(!answers(&gpu, block) && !answers(&gpu, block));
    let work =
        ScanWork { rows: 50_000, width: 64, queries: 1, other_time: Duration::MAX, ..ScanWork::default() };
    assert_eq!(gpu.is_faster(&[work]), [false]);
    assert_eq!(assigns(&gpu), gpu.accelerator().is_some());
    let stats = gpu.stats();
    assert!(
        matches!(stats.fallbacks[..], [(label, 1..)] if label == reason),
        "{stats:?} {:?}",
        gpu.failure()
    );
    assert!(gpu.accelerator().is_some() || stats.allocated_bytes == 0);
    assert_eq!(WARNINGS.get(), 1);
    gpu
}

/// Whether the device finds the nearest centroid of a point.
fn assigns(gpu: &Gpu) -> bool {
    let terms = vec![BoundTerms { unit: 1.0, ..BoundTerms::default() }];
    let [centroids, points] =
        [2, -3].map(|byte| ByteVectors { width: 64, bytes: vec![byte; 64], terms: terms.clone() });
    let found = gpu.finalists(&centroids, points, 1);
    found.inspect(|found| assert_eq!(found[0].rows[0].lower_bound, 384.0)).is_some()
}

#[test]
fn no_device() {
    let gpu = assert_fallback("no_device", |_| Gpu::open(&Options { name: Some("absent"), ..options(8) }));
    assert!(gpu.failure().unwrap().starts_with(r#"gpu.device is "absent", but the devices are [""#));
}

#[test]
fn too_little_memory() {
    assert_eq!(assert_fallback("memory", |_| Gpu::open(&options(0))).accelerator(), None);
    let gpu = assert_fallback("memory", |_| open(4));
    assert!(answers(&gpu, Sample::random(100, 64, Distance::Dot, 1).block().unwrap()), "small blocks fit");
    assert_fallback("memory", |_| {
        gpu.working().unwrap().driver.record(&Fallback::OutOfMemory);
        gpu
    });
}

#[test]
fn wrong_result_in_the_self_test() {
    let packed = &SHADERS.packed.replace("sums[i] += ", "sums[i] -= ");
    // Each distance of the finalists confirms its bounds, but the threshold hides the missing groups.
    let select = &SHADERS.select.replace("let room = job.count - below;", "let room = 2u - below;");
    let select = &select.replace("min(threshold, work[selection])", "0xff000000u");
    for shaders in [Shaders { packed, ..SHADERS }, Shaders { select, ..SHADERS }] {
        assert_fallback("wrong_result", |_| Gpu::with_shaders(&options(8), shaders));
    }
}

#[test]
fn wrong_result_after_the_self_test() {
    // The self-test has fewer rows.
    let wrong_row = &SHADERS.select.replace("results[at] = row;", "results[at] = row % 10000u;");
    let wrong_bound = &SHADERS.packed.replace("f32(sums[i])", "f32(sums[i] + select(0, 9999, row > 9999u))");
    // Only the scan is wrong, so the bounds of the finalists are right.
    let wrong_scan =
        &SHADERS.packed.replace("GROUP], keys[i])", "GROUP], keys[i] / select(1u, 2u, tile.y == 99u))");
    for shaders in [
        Shaders { select: wrong_row, ..SHADERS },
        Shaders { packed: wrong_bound, ..SHADERS },
        Shaders { packed: wrong_scan, ..SHADERS },
    ] {
        assert_fallback("wrong_result", |_| {
            let gpu = Gpu::with_shaders(&options(8), shaders);
            assert_eq!(gpu.failure(), None);
            gpu
        });
    }
}

/// Destroys the device while a call reads the rows.
#[derive(Debug)]
struct DestroyingReader(wgpu::Device);

impl RowReader for DestroyingReader {
    fn vectors<'a>(&self, _: &[u32], _: &dyn Fn(u32) -> &'a [f32]) -> Option<Vec<Arc<[f32]>>> {
        None
    }
    fn will_read(&self, _: Range<usize>) {
        self.0.destroy();
    }
    fn release(&self, _: Range<usize>) {}
}

#[test]
fn device_lost_during_a_call() {
    assert_fallback("lost", |block| {
        let gpu = open(8);
        let reader = DestroyingReader(gpu.working().unwrap().driver.device.clone());
        assert!(!answers(&gpu, VectorBlock { rows: block.rows.with_file(Some(&reader)), ..block }));
        gpu
    });
}

#[test]
fn device_lost_with_a_resident_block() {
    for starts_with_product in [false, true] {
        assert_fallback("lost", |block| {
            let gpu = open(8);
            assert!(answers(&gpu, block));
            gpu.working().unwrap().driver.device.destroy();
            if starts_with_product {
                assert!(!assigns(&gpu));
            }
            gpu
        });
    }
}

#[test]
fn panic_in_a_call() {
    let result = catch_panic::<()>(|| panic!("Error in Device::poll"));
    assert_fallback("lost", |_| {
        let gpu = open(8);
        gpu.working().unwrap().driver.record(&result.unwrap_err());
        gpu
    });
}

#[test]
fn device_that_does_not_answer_in_time_is_lost() {
    assert_fallback("lost", |block| {
        let mut gpu = open(8);
        Arc::get_mut(&mut gpu.hardware.as_mut().unwrap().driver).unwrap().timeout = Duration::ZERO;
        // The device can finish a call before its wait begins.
        assert!((0..1_000).any(|_| !answers(&gpu, block)));
        gpu
    });
}

#[test]
fn device_lost_during_concurrent_calls() {
    let gpu = open(8);
    let device = gpu.working().unwrap().driver.device.clone();
    let sample = Sample::random(4_000, 64, Distance::Dot, 1);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| while answers(&gpu, sample.block().unwrap()) {});
        }
        let has_worked = (0..5).all(|_| answers(&gpu, sample.block().unwrap()));
        device.destroy();
        assert!(has_worked);
    });
    assert!(matches!(gpu.stats().fallbacks[..], [("lost", 1..=3)]), "{:?}", gpu.stats());
}
