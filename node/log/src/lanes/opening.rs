//! Opens the log folder: its lock, its `FORMAT` file, and each lane.
//!
//! `FORMAT` stores the number of lanes. A new log writes it last, after every lane has its first segment.
//! Without the file there are therefore no records; with it every lane has a segment.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::{fs, task};

use crate::lane::Lane;
use crate::recovery::{self, RecoveredLane};
use crate::segment::{self, SEGMENT_HEADER_BYTES};
use crate::writer::{RecordBuffer, Writer};
use crate::{OpenError, Options, RecoveryReport};

const LANES_MAX: usize = 256;
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=1 << 30;

/// Whether the folder contains a log whose creation has completed.
pub fn exists(dir: &Path) -> io::Result<bool> {
    fs::exists(&format_path(dir))
}

/// Opens all lanes and starts their writer loops.
#[allow(clippy::type_complexity)]
pub fn open(
    dir: &Path,
    options: Options,
) -> Result<(Vec<Arc<Lane>>, Vec<task::LoopHandle>, RecoveryReport), OpenError> {
    let folder = Arc::new(fs::lock_folder(dir)?);
    let options = clamp_options(options);
    let count = match read_format(dir)? {
        Some(count) => count,
        None => create_log(dir, &options)?,
    };
    if !options.sync {
        tracing::warn!(folder = %dir.display(), "the log does not sync: a power failure loses acknowledged writes");
    }
    let mut recovery = RecoveryReport::default();
    let mut writers = Vec::with_capacity(count);
    for number in 0..count {
        let lane_options = Options { cache_bytes: options.cache_bytes / count, ..options.clone() };
        writers.push(open_lane(&lane_dir(dir, number), number, lane_options, &folder, &mut recovery)?);
    }
    recovery.groups.sort_by_key(|(id, _)| *id);
    recovery.quarantined.sort_by_key(|(id, _)| *id);
    log_recovery_report(&recovery);
    let lanes = writers.iter().map(|writer| writer.lane.clone()).collect();
    let mut loops = Vec::with_capacity(count);
    for writer in writers {
        loops.push(task::spawn_loop(&format!("log-lane-{}", writer.lane.number), writer.run())?);
    }
    Ok((lanes, loops, recovery))
}

fn clamp_options(options: Options) -> Options {
    Options {
        lanes: options.lanes.clamp(1, LANES_MAX),
        segment_bytes: options.segment_bytes.clamp(*SEGMENT_BYTES.start(), *SEGMENT_BYTES.end()),
        segments_max: options.segments_max.max(2),
        ..options
    }
}

fn lane_dir(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("lane-{number}"))
}

fn format_path(dir: &Path) -> PathBuf {
    dir.join("FORMAT")
}

fn format_text(lanes: usize) -> String {
    let line = format!("flotilla log 1 lanes {lanes}");
    format!("{line} {:08x}\n", crc32fast::hash(line.as_bytes()))
}

/// Reads the number of lanes. Returns `None` if the creation of the log never completed.
fn read_format(dir: &Path) -> Result<Option<usize>, OpenError> {
    let file = format_path(dir);
    if !fs::exists(&file)? {
        return check_no_records(dir).map(|()| None);
    }
    let handle = fs::open(&file)?;
    let mut bytes = [0; 128];
    let len = handle.read_at(&mut bytes, 0)?;
    let text = String::from_utf8_lossy(&bytes[..len]).into_owned();
    let count = text.split(' ').nth(4).and_then(|word| word.parse::<usize>().ok());
    match count.filter(|count| (1..=LANES_MAX).contains(count) && text == format_text(*count)) {
        Some(count) => Ok(Some(count)),
        None => {
            let reason = format!(
                "the content {text:?} is damaged or has another format than 1, the only one that this version reads; \
                 restore the file, or start the version that wrote the log"
            );
            Err(OpenError::Format { file, reason })
        }
    }
}

/// Returns an error if a folder without `FORMAT` contains records.
fn check_no_records(dir: &Path) -> Result<(), OpenError> {
    for name in fs::read_dir(dir)?.into_iter().filter(|name| name.starts_with("lane-")) {
        for segment in fs::read_dir(&dir.join(&name))? {
            let path = dir.join(&name).join(&segment);
            let bytes = segment::load(&fs::open(&path)?)?.bytes;
            let is_unused = bytes.iter().skip(SEGMENT_HEADER_BYTES).all(|byte| *byte == 0);
            if !segment.ends_with(".new") && !is_unused {
                let reason =
                    format!("the file is missing, but {} contains records; restore it", path.display());
                return Err(OpenError::Format { file: format_path(dir), reason });
            }
        }
    }
    Ok(())
}

fn create_log(dir: &Path, options: &Options) -> io::Result<usize> {
    for name in fs::read_dir(dir)?.into_iter().filter(|name| name.starts_with("lane-")) {
        fs::remove_dir_all(&dir.join(name))?;
    }
    for number in 0..options.lanes {
        let lane = lane_dir(dir, number);
        fs::create_dir_all(&lane)?;
        let file_len = segment::next_file_len(None, options.segment_bytes);
        segment::create(&lane, number as u32, 1, 1, 1, file_len)?;
    }
    fs::sync_dir(dir)?;
    fs::write_atomic(&format_path(dir), format_text(options.lanes).as_bytes())?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.is_empty()) {
        fs::sync_dir(parent)?;
    }
    Ok(options.lanes)
}

fn open_lane(
    dir: &Path,
    number: usize,
    options: Options,
    folder: &Arc<fs::FolderLock>,
    recovery: &mut RecoveryReport,
) -> io::Result<Writer> {
    fs::make_dir(dir)?;
    let mut replayed = recovery::replay(dir, number)?;
    let (active, end) = match replayed.active.take() {
        Some(active) => active,
        None => start_new_segment(dir, number, &options, &mut replayed)?,
    };
    recovery.torn.append(&mut replayed.torn);
    recovery.damage.append(&mut replayed.damage);
    recovery.records += replayed.records;
    let quarantined = &replayed.quarantine.by_group;
    recovery.quarantined.extend(quarantined.iter().map(|(id, damage)| (*id, damage.clone())));
    let healthy = replayed.groups.iter().filter(|(id, _)| !quarantined.contains_key(id));
    recovery.groups.extend(healthy.map(|(id, group)| (*id, group.state())));
    let keeps_damaged_segments = replayed.quarantine.unlisted.is_some();
    let lane = Lane::new(number, options, replayed.groups, replayed.quarantine, replayed.segments);
    lane.counters.set_synced(replayed.next_seq, replayed.ends_with_durable);
    Ok(Writer {
        lane: Arc::new(lane),
        dir: dir.to_owned(),
        live_index: replayed.live_index,
        numbers: replayed.numbers,
        oldest: replayed.oldest,
        keeps_damaged_segments,
        unreadable: None,
        previous_len: Some(active.header.file_len),
        active,
        end,
        staged: RecordBuffer::from(replayed.next_seq),
        next_seq: replayed.next_seq,
        _folder: folder.clone(),
    })
}

/// Starts a new segment because the newest one is unreadable.
fn start_new_segment(
    dir: &Path,
    lane: usize,
    options: &Options,
    replayed: &mut RecoveredLane,
) -> io::Result<(Arc<segment::Segment>, u64)> {
    let number = replayed.numbers.last().copied().unwrap_or(replayed.oldest) + 1;
    let (oldest, seq) = (replayed.oldest, replayed.next_seq);
    let file_len = segment::next_file_len(None, options.segment_bytes);
    let segment = segment::create(dir, lane as u32, number, oldest, seq, file_len)?;
    let segment = Arc::new(segment);
    replayed.numbers.insert(number);
    replayed.segments.insert(number, segment.clone());
    Ok((segment, SEGMENT_HEADER_BYTES as u64))
}

fn log_recovery_report(recovery: &RecoveryReport) {
    for torn in &recovery.torn {
        tracing::warn!(
            file = %torn.file.display(), offset = torn.offset, reason = %torn.reason,
            "cut off an incomplete write at the end of the log"
        );
    }
    for damage in &recovery.damage {
        tracing::error!(%damage, scope = ?damage.scope, "found damage in the log");
    }
    for (group, damage) in &recovery.quarantined {
        tracing::error!(group, %damage, "the group is quarantined because of damage in the log");
    }
}
