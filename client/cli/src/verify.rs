//! `flotilla verify`: compares the replicas of each partition.

use std::time::Duration;

use clap::Args;
use flotilla_client::{Options, ReplicaDigest, VerifyResponse};
use futures::TryStreamExt as _;
use serde_json::json;

use crate::collection_name::{NAME_ID, OptionalCollection};
use crate::output::{self, OutputFormat};
use crate::table::ItemTable;
use crate::target::Target;

const DAMAGE_ADVICE: &str = "are damaged and quarantined. The cluster rebuilds them if their partitions have other replicas: run this \
                             command again to check. Otherwise restore the collection from a backup";

/// Arguments of `flotilla verify`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla verify
  flotilla verify --to http://db:15010 --collection docs
  flotilla verify --deep --timeout-s 3600 --output json

Each replica returns a digest of its data at the same log index. By default, the digest covers keys and versions and is
precomputed; --deep reads every record and every file. It rebuilds damaged graphs and other indexes from the records. A replica
with damaged records is quarantined, and rebuilt from the other replicas. The exit code is 1 if replicas differ, do not respond, or
are quarantined, or if several records have the same UUID as their key, in different notations.")]
#[command(mut_arg(NAME_ID, |name| name.help("Only this collection")))]
pub struct VerifyArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    collection: OptionalCollection,
    /// Read every record, including payloads and vectors, and check and repair all files
    #[arg(long)]
    deep: bool,
    /// Timeout for the whole command
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    timeout_s: u64,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

/// Result of the comparison with the other replicas of the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DigestMatch {
    Equal,
    Differs,
    Unknown,
}

impl VerifyArgs {
    /// Compares the replicas and prints the result. Returns an error unless all are equal.
    pub async fn run(self) -> anyhow::Result<()> {
        let timeout = Duration::from_secs(self.timeout_s);
        let client = self.target.client().await?;
        let client = client.with_options(Options { timeout, ..Options::default() });
        let responses: Vec<VerifyResponse> =
            client.verify(self.collection.given(), self.deep).await?.try_collect().await?;
        let text = table(&responses) + &damage_report(&responses);
        output::print_lines(self.output, &text, &document(&responses))?;
        describe_problem(&responses).map_or(Ok(()), |problem| Err(anyhow::anyhow!(problem)))
    }
}

fn digest_match(response: &VerifyResponse, replica: &ReplicaDigest) -> DigestMatch {
    if !replica.error.is_empty() {
        return DigestMatch::Unknown;
    }
    let replicas = response.replicas.iter().filter(|other| other.partition == replica.partition);
    let responding = replicas.filter(|other| other.error.is_empty());
    let equal_count = responding.clone().filter(|other| other.digest == replica.digest).count();
    if equal_count * 2 > responding.count() { DigestMatch::Equal } else { DigestMatch::Differs }
}

/// Describes the problem, or returns `None` if all replicas are equal.
fn describe_problem(responses: &[VerifyResponse]) -> Option<String> {
    let rows = compare(responses);
    let differing = rows.iter().filter(|row| row.result == DigestMatch::Differs).count();
    let unknown = rows.iter().filter(|row| row.result == DigestMatch::Unknown).count();
    let damaged = rows.iter().filter(|row| row.replica.is_damaged).count();
    let counts = [
        (differing, "differ"),
        (unknown.saturating_sub(damaged), "did not respond"),
        (damaged, DAMAGE_ADVICE),
    ];
    let mut problems = counts.into_iter().filter(|(count, _)| *count > 0);
    let Some((count, problem)) = problems.next() else {
        let duplicates = responses.iter().map(|response| response.duplicate_key_count).sum();
        return (duplicates > 0)
            .then(|| format!("{} with several records", output::counted(duplicates, "UUID")));
    };
    let first = format!("{count} replicas {problem}");
    Some(problems.fold(first, |text, (count, problem)| format!("{text}, {count} {problem}")))
}

/// Returns a line for each damaged file. The table would truncate the paths.
fn damage_report(responses: &[VerifyResponse]) -> String {
    let mut text = String::new();
    for replica in responses.iter().flat_map(|response| &response.replicas) {
        let ReplicaDigest { partition, node, repairs, is_damaged, error, .. } = replica;
        for repair in repairs {
            text += &format!("repaired in partition {partition} on node {node}: {repair}\n");
        }
        if *is_damaged {
            text += &format!("damaged: {error}\n");
        }
    }
    text
}

fn table(responses: &[VerifyResponse]) -> String {
    let mut text = ItemTable::new(&compare(responses))
        .left("collection", 40, |row| row.collection)
        .right("partition", 20, |row| row.replica.partition)
        .right("node", 20, |row| row.replica.node)
        .right("log index", 20, |row| row.replica.log_index)
        .left("digest", 32, |row| &row.replica.digest)
        .left("equal", 120, |row| match row.result {
            DigestMatch::Equal => "yes".to_owned(),
            DigestMatch::Differs => "NO".to_owned(),
            DigestMatch::Unknown => format!("? {}", row.replica.error),
        })
        .render();
    for response in responses {
        text.extend(response.duplicate_keys.iter().map(|keys| format!("{}: {keys}\n", response.collection)));
    }
    text
}

fn document(responses: &[VerifyResponse]) -> serde_json::Value {
    let rows = compare(responses);
    let is_equal = rows.iter().all(|row| row.result == DigestMatch::Equal);
    let mut document =
        json!({"equal": is_equal, "replicas": rows.into_iter().map(replica_json).collect::<Vec<_>>()});
    for response in responses.iter().filter(|response| response.duplicate_key_count > 0) {
        document["duplicate_keys"][&response.collection] =
            json!({"count": response.duplicate_key_count, "listed": response.duplicate_keys});
    }
    document
}

fn replica_json(ComparedReplica { collection, replica, result }: ComparedReplica<'_>) -> serde_json::Value {
    let equal = (result != DigestMatch::Unknown).then_some(result == DigestMatch::Equal);
    let error = (!replica.error.is_empty()).then_some(&replica.error);
    json!({
        "collection": collection, "partition": replica.partition, "node": replica.node,
        "log_index": replica.log_index, "digest": replica.digest, "equal": equal, "error": error,
        "repairs": replica.repairs, "is_damaged": replica.is_damaged,
    })
}

/// A replica, and the result of its comparison with the other replicas of its partition.
struct ComparedReplica<'a> {
    collection: &'a str,
    replica: &'a ReplicaDigest,
    result: DigestMatch,
}

/// Compares each replica with the majority of its partition. Without a majority, all replicas count as
/// different.
fn compare(responses: &[VerifyResponse]) -> Vec<ComparedReplica<'_>> {
    let mut rows = Vec::new();
    for response in responses {
        let collection = &response.collection;
        for replica in &response.replicas {
            rows.push(ComparedReplica { collection, replica, result: digest_match(response, replica) });
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(replicas: &[(u64, u64, &str)]) -> VerifyResponse {
        let replica = |(partition, node, digest): &(u64, u64, &str)| match digest.strip_prefix("error: ") {
            Some(error) => ReplicaDigest {
                partition: *partition,
                node: *node,
                error: error.into(),
                ..Default::default()
            },
            None => ReplicaDigest {
                partition: *partition,
                node: *node,
                log_index: 7,
                digest: (*digest).into(),
                ..Default::default()
            },
        };
        let replicas = replicas.iter().map(replica).collect();
        VerifyResponse { collection: "docs".into(), replicas, ..Default::default() }
    }

    #[test]
    fn equal_replicas_are_reported_as_equal() {
        let good = response(&[(1, 1, "aa"), (1, 2, "aa"), (2, 1, "bb")]);
        assert_eq!(describe_problem(std::slice::from_ref(&good)), None);
        assert_eq!(
            table(std::slice::from_ref(&good)),
            concat!(
                "  collection  partition  node  log index  digest  equal\n",
                "  ──────────  ─────────  ────  ─────────  ──────  ─────\n",
                "  docs                1     1          7  aa      yes\n",
                "  docs                1     2          7  aa      yes\n",
                "  docs                2     1          7  bb      yes\n"
            )
        );
        assert_eq!(document(&[good])["equal"], json!(true));
    }

    #[test]
    fn replicas_are_compared_with_majority() {
        use DigestMatch::{Differs, Equal, Unknown};
        let digest_matches_of = |replicas: &[(u64, u64, &str)]| {
            let response = response(replicas);
            compare(&[response]).into_iter().map(|row| row.result).collect::<Vec<DigestMatch>>()
        };
        assert_eq!(digest_matches_of(&[(1, 1, "a"), (1, 2, "b"), (1, 3, "a")]), [Equal, Differs, Equal]);
        assert_eq!(digest_matches_of(&[(1, 1, "a"), (1, 2, "b"), (2, 1, "c")]), [Differs, Differs, Equal]);
        assert_eq!(digest_matches_of(&[(1, 1, "a"), (1, 2, "error: gone")]), [Equal, Unknown]);
        let bad = response(&[(1, 1, "a"), (1, 2, "b"), (1, 3, "error: gone")]);
        assert_eq!(
            describe_problem(std::slice::from_ref(&bad)).unwrap(),
            "2 replicas differ, 1 did not respond"
        );
        let json = document(&[bad]);
        assert_eq!((&json["equal"], &json["replicas"][1]["equal"]), (&json!(false), &json!(false)));
        assert_eq!(json["replicas"][2]["error"], json!("gone"));
    }
}
