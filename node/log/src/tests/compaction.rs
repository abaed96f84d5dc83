//! Tests of compactions: lanes return their unused space, and purged entries leave the files.

use super::*;

fn lane_bytes(dir: &Path) -> u64 {
    segment_files(&dir.join("lane-0")).iter().map(|file| file.metadata().unwrap().len()).sum()
}

#[tokio::test]
async fn quiet_lane_shrinks_although_an_idle_group_has_entries() {
    let dir = memory_dir();
    let (lanes, _) = open(dir.path(), Options { lanes: 1, cache_bytes: 0, ..Options::default() });
    let idle = lanes.group(1).unwrap();
    let busy = lanes.group(2).unwrap();
    append(&idle, vec![entry(0, 1, 100)]).await;
    append(&busy, (0..6).map(|index| entry(index, 1, 900_000)).collect()).await;
    busy.purge(5, Bytes::new()).await.unwrap();
    lanes.shrink(false).await.unwrap();
    assert_eq!(lane_bytes(dir.path()), 21 << 20, "the lane was written since the previous call");
    lanes.shrink(false).await.unwrap();
    assert!(lane_bytes(dir.path()) < 2 << 20);
    assert_eq!(read_all(&idle), [entry(0, 1, 100)]);
    let files = segment_files(&dir.path().join("lane-0"));
    lanes.shrink(true).await.unwrap();
    assert_eq!(segment_files(&dir.path().join("lane-0")), files, "a small lane is not copied again");
    lanes.close().await;
}

#[tokio::test]
async fn idle_group_that_fills_a_segment_does_not_keep_later_ones() {
    let dir = memory_dir();
    let (lanes, _) = open(dir.path(), small_options());
    let idle = lanes.group(1).unwrap();
    let busy = lanes.group(2).unwrap();
    append(&idle, vec![entry(0, 1, 3_000)]).await;
    for index in 0..50 {
        append(&busy, vec![entry(index, 1, 3_000)]).await;
        busy.purge(index, Bytes::new()).await.unwrap();
    }
    assert_eq!(read_all(&idle), [entry(0, 1, 3_000)]);
    lanes.close().await;
    assert!(lane_bytes(dir.path()) <= 6 * 4_096, "{} bytes", lane_bytes(dir.path()));
}
