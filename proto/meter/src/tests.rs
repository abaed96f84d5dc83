use std::hint::black_box;

use super::*;

#[global_allocator]
static ALLOCATOR: CountingAllocator<std::alloc::System> = CountingAllocator(std::alloc::System);

fn endless() {
    loop {
        charge(1_000);
    }
}

fn usage_at_first_checkpoint(computation: impl FnOnce()) -> Usage {
    catch(|| supervise(stop, computation)).unwrap_err()
}

#[test]
fn supervisor_stops_only_its_own_computation() {
    assert_eq!(usage_at_first_checkpoint(endless).work, CHECKPOINT_WORK);
    charge(MILLISECOND);
    supervise(stop, || uninterrupted(|| charge(MILLISECOND)));
}

#[test]
fn attempt_ends_at_its_limit_and_passes_other_stops_on() {
    assert_eq!(within(MILLISECOND, endless), None);
    assert_eq!(within(MILLISECOND, || charge(usize::MAX)), None);
    assert_eq!(within(MILLISECOND, || charge(MILLISECOND)), Some(()));
    usage_at_first_checkpoint(|| within(MILLISECOND, endless).unwrap());
}

#[test]
fn memory_is_the_reservation_or_the_measured_growth() {
    assert_eq!(usage_at_first_checkpoint(|| reserve(1 << 30)).memory_bytes, 1 << 30);
    let usage = usage_at_first_checkpoint(|| {
        drop(black_box(vec![0_u8; 1 << 22]));
        let _kept = black_box(vec![1_u8; 1 << 20]);
        read(8);
    });
    assert_eq!(usage, Usage { work: 1, bytes_read: 8, memory_bytes: 1 << 20, ..Usage::default() });
}

#[test]
fn detached_step_completes_after_its_caller_has_stopped() {
    let barrier = std::sync::Arc::new(std::sync::Barrier::new(2));
    let step_barrier = barrier.clone();
    assert!(catch::<Usage, _>(|| supervise(stop, || detached(move || step_barrier.wait()))).is_err());
    assert!(catch::<Usage, _>(|| supervise(stop, || detached(|| 7))).is_err(), "a second step waits");
    assert_eq!(detached(|| 7), 7, "a state machine does not wait");
    barrier.wait();
    assert_eq!(supervise(drop, || detached(|| 7)), 7);
}
