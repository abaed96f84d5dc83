//! The features that are writes of users. Each one stays open in a way that real calls do:
//!
//! - A write with new texts waits for the model, and takes effect at its end.
//! - Another write takes effect at its beginning. Its end is a retry with the same request id, which must
//!   change nothing.
//! - A replacement keeps its stream open.
//! - A write with a condition on versions reads them at its beginning.

use std::collections::BTreeMap;

use flotilla_proto::v1::{self, WriteMode};
use flotilla_tests::wait::eventually;
use futures::channel::mpsc;
use futures::stream;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _, SliceRandom as _};
use serde_json::json;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::activity::Activity;
use super::model::{Arrival, Content, Counts, Edit, Item, KEYS, Predicate, TEXT_FIELDS, Write};
use super::requests::{self, TIMEOUT, WriteRequest, is_transient, with_retries};
use super::run::{ALIAS, DISTANT_MS, GROUPS, Run, WORDS};

const BATCH_RECORDS: usize = 8;
/// Half of all keys in writes are below this number, so that the writes of a round meet in the same records.
const HOT_KEYS: u64 = 16;

/// Creates the random contents of one write. All of them contain its stamp, so the write always changes a
/// record.
pub struct Author<'a> {
    run: &'a mut Run,
    stamp: u64,
}

impl Author<'_> {
    pub fn new(run: &mut Run) -> Author<'_> {
        Author { stamp: run.next_serial(), run }
    }

    /// Returns a part of each new text of this write.
    fn marker(&self) -> String {
        format!(" s{}x", self.stamp)
    }

    fn text(&mut self) -> String {
        let word = WORDS.choose(&mut self.run.rng).unwrap();
        format!("{word}{}{}", self.marker(), self.run.rng.random_range(0..100))
    }

    /// A key can occur twice.
    fn keys(&mut self) -> Vec<u64> {
        let ranges = [0..HOT_KEYS, KEYS].into_iter().cycle().take(BATCH_RECORDS);
        ranges.map(|range| self.run.rng.random_range(range)).collect()
    }

    /// Returns a record with a new text.
    fn new_content(&mut self) -> Content {
        let mut content = Content::default();
        let group = self.run.rng.random_range(0..GROUPS);
        let n = self.run.rng.random_range(0..100);
        let fields = [("stamp", json!(self.stamp)), ("group", json!(group)), ("n", json!(n))];
        content.payload.extend(fields.map(|(field, value)| (field.to_owned(), value)));
        for field in &TEXT_FIELDS[..self.run.rng.random_range(1..=2)] {
            content.payload.insert((*field).to_owned(), json!(self.text()));
        }
        if self.run.rng.random_bool(0.7) {
            content.vectors.insert("plain".to_owned(), self.run.random_vector());
        }
        content.expires_at_ms = self.run.rng.random_bool(0.2).then_some(DISTANT_MS + self.stamp);
        content
    }

    /// Returns a record with a new text, with the stored text of the key, or without a text.
    fn content(&mut self, key: u64) -> Content {
        let mut content = self.new_content();
        let choice = self.run.rng.random_range(0..8);
        if choice < 3 {
            content.payload.retain(|field, _| !TEXT_FIELDS.contains(&field.as_str()));
        }
        if let Some(row) = self.run.model.rows.get(&key).filter(|_| choice < 2) {
            let mut texts = row.content.payload.clone();
            texts.retain(|field, _| TEXT_FIELDS.contains(&field.as_str()));
            content.payload.extend(texts);
        }
        content
    }

    pub fn records(&mut self) -> Vec<Item<Content>> {
        self.keys().into_iter().map(|key| Item { key, change: self.content(key), version: None }).collect()
    }

    fn upsert(&mut self, mode: WriteMode, condition: Option<Predicate>) -> Write {
        Write::Upsert { mode, condition, records: self.records() }
    }

    fn payload_edit(&mut self) -> Edit {
        let mut edit = Edit::default();
        let mut new = self.new_content().payload;
        for field in ["group", "n", "title", "body"] {
            match self.run.rng.random_range(0..8) {
                0..3 => edit.set.payload.extend(new.remove_entry(field)),
                3 => edit.unset.push(field),
                _ => {}
            }
        }
        edit.set.payload.extend(new.remove_entry("stamp"));
        edit
    }

    fn patches(&mut self) -> Vec<Item<Edit>> {
        let mut patches = Vec::new();
        for key in self.keys() {
            let mut change = self.payload_edit();
            match self.run.rng.random_range(0..4) {
                0 => change.set.vectors = [("plain".to_owned(), self.run.random_vector())].into(),
                1 => change.unset_vectors.push("plain"),
                _ => {}
            }
            patches.push(Item { key, change, version: None });
        }
        patches
    }

    /// Returns a filter for about a twelfth of the records.
    fn narrow_filter(&mut self) -> Predicate {
        let group = self.run.rng.random_range(0..GROUPS);
        Predicate::All(vec![Predicate::Between("group", group..group + 1), self.run.random_filter()])
    }

    /// Replaces half of the groups. The new set contains unchanged, changed and new records. The first one
    /// has a new text.
    fn replacement(&mut self) -> Write {
        let first = self.run.rng.random_range(0..=GROUPS / 2);
        let groups = first..first + GROUPS / 2;
        let filter = Predicate::Between("group", groups.clone());
        let mut keys: Vec<u64> = KEYS.collect();
        keys.shuffle(&mut self.run.rng);
        let mut records = Vec::new();
        for key in keys {
            let mut change = if records.is_empty() { self.new_content() } else { self.content(key) };
            change.payload.insert("group".to_owned(), json!(self.run.rng.random_range(groups.clone())));
            let old = self.run.model.rows.get(&key).map(|row| &row.content);
            // A change of the schema can drop the vector `extra` before a retry.
            let old = old.filter(|old| filter.matches(key, old) && !old.vectors.contains_key("extra"));
            match (old, self.run.rng.random_range(0..6)) {
                _ if records.is_empty() => {}
                (Some(old), 0 | 1) => change = old.clone(),
                (Some(_), 2 | 3) | (None, 0) => {}
                _ => continue,
            }
            records.push(Item { key, change, version: None });
        }
        Write::Replace(filter, records)
    }

    fn any_write(&mut self) -> Write {
        match self.run.rng.random_range(0..6) {
            0 => self.upsert(WriteMode::Upsert, None),
            1 => self.upsert(WriteMode::InsertOnly, None),
            2 => Write::Patch { condition: None, patches: self.patches() },
            3 => Write::PatchMatching(self.narrow_filter(), self.payload_edit()),
            4 => Write::Delete(self.keys()),
            _ => Write::DeleteMatching(self.narrow_filter()),
        }
    }
}

/// Inserts most of the missing keys.
pub async fn refill(run: &mut Run) {
    let mut author = Author::new(run);
    let mut records = Vec::new();
    for key in KEYS {
        if author.run.rng.random_bool(0.6) && !author.run.model.rows.contains_key(&key) {
            records.push(Item { key, change: author.new_content(), version: None });
        }
    }
    run.write(Write::Upsert { mode: WriteMode::Upsert, condition: None, records }).await;
}

/// The way in which a write reaches the server.
#[derive(Clone, Copy, PartialEq)]
enum Route {
    Direct,
    Alias,
    Qdrant,
}

/// Sends a write, and holds it in the model. A write without new texts ends at once.
async fn hold(run: &mut Run, route: Route, create: impl FnOnce(&mut Author) -> Write) -> Activity {
    let mut author = Author::new(run);
    let marker = author.marker();
    let write = create(&mut author);
    let mut request = run.request(write);
    if route == Route::Alias {
        request.collection = ALIAS.to_owned();
    }
    let send = {
        let request = request.clone();
        let client = run.client.clone();
        let address = run.deployment.address();
        move || {
            let request = request.clone();
            let client = client.clone();
            async move {
                match route {
                    Route::Qdrant => request.send_to_qdrant(address).await.map(|()| None),
                    Route::Direct | Route::Alias => request.send(&client).await.map(Some),
                }
            }
        }
    };
    let arrival = run.model.arrival();
    let gate = run.endpoint.gate(marker);
    let call = tokio::spawn(send());
    let is_decided = async || (gate.has_caught() || call.is_finished()).then_some(());
    eventually("the write reaches the model", TIMEOUT, is_decided).await.unwrap();

    let is_held = gate.has_caught();
    let handle = call.abort_handle();
    let ending = async move |run: &mut Run| {
        drop(gate);
        let response = match call.await.unwrap() {
            Ok(response) => response,
            Err(status) => {
                run.log(format_args!("request {}: {status}", request.id.serial));
                assert!(is_transient(&status), "{status:?}");
                with_retries("write", async || send().await).await
            }
        };
        run.acknowledge(&request, &arrival, response.as_ref()).await;
    };
    if !is_held {
        ending(run).await;
        return Activity::new(async |_| false, async |_| {});
    }
    Activity::new(async move |_| !handle.is_finished(), ending)
}

/// Sends a write now, and again at the end.
async fn send_twice(run: &mut Run, create: impl FnOnce(&mut Author) -> Write) -> Activity {
    let write = create(&mut Author::new(run));
    let request = run.request(write);
    let response = run.execute(&request).await;
    Activity::until(async move |run| repeat(run, &request, response).await)
}

async fn repeat(run: &mut Run, request: &WriteRequest, mut first: Counts) {
    run.log(format_args!("repeat request {}", request.id.serial));
    let mut second = with_retries("retry", async || request.send(&run.client).await).await;
    // A partition that has received slots has only an upper bound for the inserted and removed records of a
    // former request.
    if run.has_grown && matches!(request.write, Write::Upsert { .. } | Write::Delete(_)) {
        for counts in [&mut first, &mut second] {
            counts.retain(|name, _| name != "inserted" && name != "removed");
        }
    }
    assert_eq!(second, first, "a retry returns the first response");
}

pub async fn upsert(run: &mut Run) -> Activity {
    hold(run, Route::Direct, |author| author.upsert(WriteMode::Upsert, None)).await
}

pub async fn insert_only(run: &mut Run) -> Activity {
    hold(run, Route::Direct, |author| author.upsert(WriteMode::InsertOnly, None)).await
}

pub async fn update_only(run: &mut Run) -> Activity {
    hold(run, Route::Direct, |author| author.upsert(WriteMode::UpdateOnly, None)).await
}

pub async fn conditional_write(run: &mut Run) -> Activity {
    let condition = Some(run.random_filter());
    if run.rng.random() {
        hold(run, Route::Direct, |author| author.upsert(WriteMode::Upsert, condition)).await
    } else {
        hold(run, Route::Direct, |author| Write::Patch { condition, patches: author.patches() }).await
    }
}

pub async fn patch_by_key(run: &mut Run) -> Activity {
    hold(run, Route::Direct, |author| Write::Patch { condition: None, patches: author.patches() }).await
}

pub async fn alias_write(run: &mut Run) -> Activity {
    hold(run, Route::Alias, |author| author.upsert(WriteMode::Upsert, None)).await
}

pub async fn qdrant_write(run: &mut Run) -> Activity {
    let create = |author: &mut Author| {
        let mut records = author.records();
        records.iter_mut().for_each(|record| record.change.expires_at_ms = None);
        Write::Upsert { mode: WriteMode::Upsert, condition: None, records }
    };
    hold(run, Route::Qdrant, create).await
}

pub async fn patch_by_filter(run: &mut Run) -> Activity {
    send_twice(run, |author| Write::PatchMatching(author.narrow_filter(), author.payload_edit())).await
}

pub async fn delete_by_key(run: &mut Run) -> Activity {
    send_twice(run, |author| Write::Delete(author.keys())).await
}

pub async fn delete_by_filter(run: &mut Run) -> Activity {
    send_twice(run, |author| Write::DeleteMatching(author.narrow_filter())).await
}

pub async fn retry(run: &mut Run) -> Activity {
    send_twice(run, |author| author.any_write()).await
}

/// Reads the versions now, and ends with an upsert and a patch that require them. Some conditions have still
/// older versions.
pub async fn if_version(run: &mut Run) -> Activity {
    let read: BTreeMap<u64, u64> =
        run.model.rows.iter().map(|(key, row)| (*key, row.version.unwrap())).collect();
    Activity::until(async move |run| {
        let version_of = |run: &mut Run, key: u64| {
            let former = run.versions.range((key, 0)..(key + 1, 0)).map(|((_, version), _)| *version);
            let former = former.choose(&mut run.rng).filter(|_| run.rng.random_bool(0.25));
            former.or(read.get(&key).copied())
        };
        let mut records = Author::new(run).records();
        for record in &mut records {
            record.version = Some(version_of(run, record.key).unwrap_or(0));
        }
        run.write(Write::Upsert { mode: WriteMode::IfVersion, condition: None, records }).await;
        let mut patches = Author::new(run).patches();
        for patch in &mut patches {
            patch.version = version_of(run, patch.key);
        }
        run.write(Write::Patch { condition: None, patches }).await;
    })
}

/// A replacement that has received the first half of its records.
struct OpenReplacement {
    request: WriteRequest,
    arrival: Arrival,
    interruptions: u64,
    messages: mpsc::UnboundedSender<v1::ReplaceRequest>,
    call: JoinHandle<Result<Counts, Status>>,
}

impl OpenReplacement {
    async fn begin(run: &mut Run) -> OpenReplacement {
        let mut author = Author::new(run);
        let marker = author.marker();
        let write = author.replacement();
        let request = run.request(write);
        loop {
            let gate = run.endpoint.gate(marker.clone());
            let (messages, stream) = mpsc::unbounded();
            let [first, _] = request.replace_messages();
            messages.unbounded_send(first).unwrap();
            let client = run.client.clone();
            let call = tokio::spawn(async move { requests::replace(&client, stream).await });
            // The server embeds the first records after the replacement has begun in all partitions.
            let is_decided = async || (gate.has_caught() || call.is_finished()).then_some(());
            eventually("the replacement begins", TIMEOUT, is_decided).await.unwrap();
            if gate.has_caught() {
                let arrival = run.model.arrival();
                return OpenReplacement {
                    request,
                    arrival,
                    interruptions: run.interruptions,
                    messages,
                    call,
                };
            }
            let status = call.await.unwrap().unwrap_err();
            run.log(format_args!("request {}: {status}", request.id.serial));
            assert!(is_transient(&status), "{status:?}");
        }
    }

    fn probe(&self) -> impl AsyncFn(&Run) -> bool + use<> {
        let call = self.call.abort_handle();
        let interruptions = self.interruptions;
        async move |run| run.interruptions == interruptions && !call.is_finished()
    }

    /// Sends the last message, and ends the stream.
    async fn finish(self, run: &mut Run, last: v1::ReplaceRequest) -> Result<Counts, Status> {
        // The call can have failed already.
        let _ = self.messages.unbounded_send(last);
        drop(self.messages);
        let result = self.call.await.unwrap();
        if let Err(status) = &result {
            run.log(format_args!("request {}: {status}", self.request.id.serial));
        }
        result
    }
}

pub async fn replacement(run: &mut Run) -> Activity {
    let open = OpenReplacement::begin(run).await;
    Activity::new(open.probe(), async move |run| {
        let request = open.request.clone();
        let arrival = open.arrival.clone();
        let may_abort = run.interruptions != open.interruptions;
        let [_, last] = request.replace_messages();
        let response = match open.finish(run, last).await {
            Ok(response) => {
                run.acknowledge(&request, &arrival, Some(&response)).await;
                response
            }
            Err(status) => {
                assert!(is_transient(&status) || may_abort && status.code() == Code::Aborted, "{status:?}");
                run.check_records().await;
                run.execute(&request).await
            }
        };
        repeat(run, &request, response).await;
    })
}

/// Ends with a disconnect, or with a record that does not match the filter. Neither may change a record.
pub async fn aborted_replacement(run: &mut Run) -> Activity {
    let open = OpenReplacement::begin(run).await;
    Activity::new(open.probe(), async move |run| {
        let is_interrupted = run.interruptions != open.interruptions;
        let [first, mut last] = open.request.replace_messages();
        if last.records.is_empty() {
            // The message contains a table.
            last.table.clear();
            let key = v1::Key { kind: Some(v1::key::Kind::Text("invalid".to_owned())) };
            last.records.push(v1::Record { key: Some(key), ..Default::default() });
        }
        last.records.last_mut().unwrap().payload.remove("group");
        if run.rng.random() {
            open.call.abort();
            assert!(!matches!(open.call.await, Ok(Ok(_))));
        } else {
            open.finish(run, last.clone()).await.unwrap_err();
        }
        // The replacement of a killed router delays growth for a minute, unless another attempt cancels it.
        if is_interrupted {
            let attempt =
                async || match requests::replace(&run.client, stream::iter([first.clone(), last.clone()]))
                    .await
                {
                    Err(status) if status.code() == Code::InvalidArgument => Ok(()),
                    result => result.map(|counts| panic!("an invalid replacement has succeeded: {counts:?}")),
                };
            with_retries("invalid replacement", attempt).await;
        }
    })
}
