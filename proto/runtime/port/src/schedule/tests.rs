use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_meter::{self as meter, MILLISECOND};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::budget::{ConnectionAccount, MemoryBudget, Owner, Ticket};

fn request(budget: &Arc<MemoryBudget>) -> RequestAccount {
    let account = RequestAccount::new(budget.clone(), Duration::from_secs(60));
    account.clone().enter(|| RequestAccount::open(Owner::Everyone)).unwrap();
    account
}

/// Sends one message when it has started. The channel closes when it is stopped.
async fn endless(started: mpsc::UnboundedSender<()>) {
    prepare(usize::MAX).await;
    started.send(()).unwrap();
    loop {
        meter::charge(10);
    }
}

/// Returns the order in which a queue with one turn serves these owners, requests and turns.
fn order_of(tickets: &[[u64; 3]]) -> Vec<[u64; 3]> {
    let queue = FairQueue::new(1);
    let first = queue.acquire().now_or_never().unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut entries = Vec::new();
    for &ticket @ [owner, request, turn] in tickets {
        let order = order.clone();
        let grant = Box::new(move |_| order.lock().push(ticket));
        entries.push(queue.enqueue(Ticket { owner: u64::MAX - 9 + owner, request, turn }, grant));
    }
    drop(first);
    order.lock().clone()
}

#[tokio::test(start_paused = true)]
async fn owners_alternate_and_so_do_cheap_and_old_requests() {
    assert_eq!(
        order_of(&[[1, 1, 0], [1, 2, 0], [1, 3, 0], [2, 4, 0], [2, 5, 0]]),
        [[1, 1, 0], [2, 4, 0], [1, 2, 0], [2, 5, 0], [1, 3, 0]]
    );
    assert_eq!(
        order_of(&[[1, 1, 90], [1, 2, 50], [1, 3, 40], [1, 4, 0]]),
        [[1, 4, 0], [1, 1, 90], [1, 3, 40], [1, 2, 50]]
    );
}

#[tokio::test]
async fn abandoned_waits_keep_no_place_and_no_turn() {
    let queue = FairQueue::new(1);
    let turn = queue.acquire().await;
    assert!(queue.acquire().now_or_never().is_none());
    assert_eq!(queue.waiting(), 0);
    let mut granted = Box::pin(queue.acquire());
    assert!(futures::poll!(&mut granted).is_pending());
    drop(turn);
    drop(granted);
    assert!(queue.acquire().now_or_never().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn endless_requests_share_the_cores_and_end_with_their_callers() {
    let budget = Arc::default();
    let (started, mut starts) = mpsc::unbounded_channel();
    let tasks: Vec<_> =
        (0..12).map(|_| tokio::spawn(run(request(&budget), endless(started.clone())))).collect();
    drop(started);
    for _ in &tasks {
        starts.recv().await.unwrap();
    }
    let cheap = run(request(&budget), async { compute(|| 7).await });
    assert_eq!(tokio::spawn(cheap).await.unwrap(), Ok(Ok(7)));
    tasks.iter().for_each(|task| task.abort());
    assert_eq!(starts.recv().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn endless_applies_leave_threads_to_other_owners() {
    let endless_apply = || std::iter::repeat_n(10, usize::MAX).for_each(meter::charge);
    let _running: Vec<_> = (0..100).map(|_| compute_for(Some(u64::MAX), endless_apply)).collect();
    assert_eq!(compute_for(Some(u64::MAX - 1), || 7).await, Ok(7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn operator_stops_computing_and_waiting_requests() {
    let (started, mut starts) = mpsc::unbounded_channel();
    let computing = endless(started.clone()).boxed();
    let waiting = async move {
        started.send(()).unwrap();
        std::future::pending().await
    };
    for work in [computing, waiting.boxed()] {
        let account = request(&Arc::default());
        let task = tokio::spawn(run(account.clone(), work));
        starts.recv().await.unwrap();
        account.cancel();
        assert!(matches!(task.await.unwrap(), Err(ApiError::Cancelled(_))));
    }
    assert_eq!(starts.recv().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn deadline_and_memory_stop_work_at_the_next_checkpoint() {
    let budget = Arc::new(MemoryBudget::default());
    budget.set_process_limit(64 << 20);
    let late = async { with_deadline(Some(tokio::time::Instant::now()), || meter::charge(MILLISECOND)) };
    assert!(matches!(run(request(&budget), late).await, Ok(Err(ApiError::DeadlineExceeded(_)))));
    let large = run(request(&budget), async { (0..64).for_each(|_| meter::reserve(1 << 20)) }).await;
    assert!(matches!(large, Err(ApiError::LimitReached(text)) if text.contains("max_heap_mb")));
    assert_eq!(budget.used(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unannounced_work_releases_the_runtime() {
    let work = async {
        let other = tokio::spawn(async {});
        while !other.is_finished() {
            meter::checkpoint();
        }
    };
    tokio::spawn(run(request(&Arc::default()), work)).await.unwrap().unwrap();
}

#[cfg(debug_assertions)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn long_poll_fails_a_test() {
    let result = run(request(&Arc::default()), async { meter::charge(101 * MILLISECOND) }).await;
    assert!(matches!(result, Err(ApiError::Internal(reason)) if reason.contains("panicked")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn flood_of_short_polls_lets_later_tasks_pass() {
    let budget = Arc::default();
    let finished = Arc::new(AtomicUsize::new(0));
    let (sender, finished_before_probe) = oneshot::channel();
    tokio::spawn(async move {
        for _ in 0..100 {
            let account = request(&budget);
            let finished = finished.clone();
            tokio::spawn(run(account.clone(), async move {
                account.runtime_share().unwrap().record_poll(Duration::from_millis(1), false);
                finished.fetch_add(1, Ordering::SeqCst);
            }));
        }
        tokio::spawn(async move { sender.send(finished.load(Ordering::SeqCst)) });
        // The newest task runs first, so the probe must not be the last one.
        tokio::spawn(async {});
    });
    assert!(finished_before_probe.await.unwrap() < 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn flood_of_new_connections_pauses_only_its_address() {
    let budget = Arc::new(MemoryBudget::default());
    let connect = move |host: u8| {
        ConnectionAccount::new(budget.clone(), 10, Some([10, 0, 0, host].into()), Arc::default())
    };
    connect(1).runtime_share().unwrap().record_poll(Duration::from_secs(1), false);
    // This task occupies the only worker, so no pause can end.
    let first_polls = tokio::spawn(poll_fn(move |cx| {
        Poll::Ready(
            [1, 2].map(|host| Pacer::default().poll(connect(host).runtime_share(), cx, |_| Poll::Ready(()))),
        )
    }));
    assert_eq!(first_polls.await.unwrap(), [Poll::Pending, Poll::Ready(())]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wake_during_a_poll_on_another_thread_is_kept() {
    let work = async {
        for _ in 0..100 {
            prepare(usize::MAX).await;
            tokio::task::yield_now().await;
            meter::read(10);
        }
    };
    let account = request(&Arc::default());
    run(account.clone(), work).await.unwrap();
    assert_eq!(account.cost().bytes_read, 1_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn full_budget_stops_no_call_between_nodes() {
    let budget = Arc::new(MemoryBudget::default());
    budget.set_process_limit(2);
    assert_eq!(
        run(RequestAccount::new(budget, Duration::MAX), async { meter::reserve(1 << 20) }).await,
        Ok(())
    );
}
