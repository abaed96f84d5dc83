//! A generated inventory of virtual machines: 5 vCenters, 400 hosts, any number of machines.
//!
//! Machine `i` depends only on the seed and `i`. So a larger inventory starts with the smaller one, and the
//! same arguments produce the same records on every computer (a golden test verifies this).

use flotilla_cli::datetime::rfc3339;
use flotilla_model::record::{Payload, Record, Value};

use super::text_vector::text_vector;

/// Number of vCenters.
pub const VCENTERS: u64 = 5;
/// Number of hosts, in clusters of 20.
pub const HOSTS: u64 = 400;
const HOSTS_PER_CLUSTER: u64 = 20;
const CITIES: [&str; 5] = ["frankfurt", "london", "singapore", "virginia", "oregon"];

/// The purpose of a machine: start of its name, words of its description, tag.
const ROLES: [(&str, &str, &str); 12] = [
    ("web", "web server behind the load balancer", "frontend"),
    ("api", "application server of the public api", "frontend"),
    ("db", "relational database server with nightly dumps", "database"),
    ("cache", "in-memory cache for sessions", "cache"),
    ("mq", "message broker of the event bus", "messaging"),
    ("build", "continuous integration build worker", "ci"),
    ("mail", "mail relay and spam filter", "mail"),
    ("ldap", "directory server for logins", "identity"),
    ("mon", "monitoring and log collection", "observability"),
    ("file", "file server of the office", "storage"),
    ("vdi", "virtual desktop", "desktop"),
    ("bak", "backup proxy with tape access", "backup"),
];
const STAGES: [(&str, &str, u64); 4] = [
    ("production", "prod", 50),
    ("staging", "stage", 20),
    ("testing", "test", 15),
    ("development", "dev", 15),
];
const GUESTS: [&str; 8] = [
    "Ubuntu Linux (64-bit)",
    "Debian GNU/Linux 12 (64-bit)",
    "Red Hat Enterprise Linux 9 (64-bit)",
    "SUSE Linux Enterprise 15 (64-bit)",
    "Rocky Linux 9 (64-bit)",
    "Microsoft Windows Server 2019 (64-bit)",
    "Microsoft Windows Server 2022 (64-bit)",
    "FreeBSD 14 (64-bit)",
];
const OWNERS: [&str; 10] = [
    "platform",
    "payments",
    "search",
    "logistics",
    "billing",
    "identity",
    "mobile",
    "data",
    "office",
    "security",
];
const EXTRA_TAGS: [&str; 6] = ["pci", "dmz", "gdpr", "legacy", "critical", "ephemeral"];
const SIZES: [(u64, &str); 4] = [(4, "low"), (16, "moderate"), (64, "high"), (256, "very high")];

/// A generated inventory.
#[derive(Clone, Copy, Debug)]
pub struct Inventory {
    seed: u64,
    machines: u64,
}

impl Inventory {
    /// Creates an inventory of `machines` virtual machines. Equal arguments give equal machines.
    pub fn new(seed: u64, machines: u64) -> Inventory {
        Inventory { seed, machines }
    }

    /// Returns every machine as a record with the vector `default`.
    pub fn records(self) -> impl Iterator<Item = Record> {
        (0..self.machines).map(move |i| machine(self.seed, i))
    }
}

/// A SplitMix64 generator. Its output must never change, because the golden test depends on it.
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number from 0 to `bound` - 1.
    pub fn next_below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }

    /// Returns a random element of `choices`, which must not be empty.
    pub fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.next_below(choices.len() as u64) as usize]
    }

    fn percent(&mut self, share: u64) -> bool {
        self.next_below(100) < share
    }
}

fn machine(seed: u64, i: u64) -> Record {
    let mut rng = SplitMix64(seed ^ i.wrapping_mul(0xd134_2543_de82_ef95));
    let (stem, purpose, tag) = rng.choose(&ROLES);
    let (stage, short_stage) = stage(&mut rng);
    let host = rng.next_below(HOSTS);
    let owner = rng.choose(&OWNERS);
    let guest = rng.choose(&GUESTS);
    let size = rng.next_below(SIZES.len() as u64) as usize;
    let (memory_gb, size_word) = SIZES[size];
    let cpu = (2_u64 << size) << rng.next_below(2);
    let memory_mb = (memory_gb << rng.next_below(2)) * 1_024;
    let name = format!("{stem}-{short_stage}-{i:06}");
    let city = CITIES[vcenter(host) as usize];
    let description = format!(
        "{purpose} in {stage} for team {owner}, {size_word} memory, {cpu} cpus, {guest}, located in {city}, {name}"
    );
    let vector = text_vector(&description);
    let mut tags = vec![tag.into(), short_stage.into()];
    if rng.percent(30) {
        tags.push(rng.choose(&EXTRA_TAGS).into());
    }
    let hardware = Payload::from([
        ("version".to_owned(), Value::Int(13 + rng.next_below(9) as i64)),
        ("firmware".to_owned(), rng.choose(&["bios", "efi"]).into()),
    ]);
    let mut record = Record::new(format!("vm-{i:06}"))
        .vector("default", vector)
        .field("name", name)
        .field("power_state", if rng.percent(80) { "on" } else { rng.choose(&["off", "suspended"]) })
        .field("guest_os", guest)
        .field("cpu", cpu as i64)
        .field("memory_mb", memory_mb as i64)
        .field("disk_gb", (20 + 10 * rng.next_below(200)) as i64)
        .field("ip", format!("10.{}.{}.{}", vcenter(host), rng.next_below(256), 1 + rng.next_below(254)))
        .field("tools_version", format!("12.{}.{}", rng.next_below(6), rng.next_below(10)))
        .field("created", created(&mut rng))
        .field("description", description);
    record.payload.insert("tags".to_owned(), Value::List(tags));
    record.payload.insert("hardware".to_owned(), Value::Map(hardware));
    // 5 % of the machines have no owner, as examples for the filter `exists`.
    if !rng.percent(5) {
        record.payload.insert("owner".to_owned(), owner.into());
    }
    with_location(record, host)
}

fn stage(rng: &mut SplitMix64) -> (&'static str, &'static str) {
    let mut remaining = rng.next_below(STAGES.iter().map(|(_, _, weight)| weight).sum());
    for (name, short, weight) in STAGES {
        if remaining < weight {
            return (name, short);
        }
        remaining -= weight;
    }
    (STAGES[0].0, STAGES[0].1)
}

fn vcenter(host: u64) -> u64 {
    host / HOSTS_PER_CLUSTER % VCENTERS
}

fn with_location(record: Record, host: u64) -> Record {
    let vcenter = vcenter(host);
    let city = CITIES[vcenter as usize];
    record
        .field("vcenter", format!("vcenter-{}", vcenter + 1))
        .field("datacenter", format!("dc-{city}"))
        .field("cluster", format!("cluster-{:02}", host / HOSTS_PER_CLUSTER))
        .field("host", format!("esx-{host:03}.{city}.example"))
}

/// Returns a time between 2018 and 2026.
fn created(rng: &mut SplitMix64) -> String {
    const FROM: u64 = 1_514_764_800;
    const SPAN: u64 = 8 * 365 * 86_400;
    let second = FROM + rng.next_below(SPAN);
    rfc3339((second * 1_000_000) as i64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn digest(records: impl Iterator<Item = Record>) -> u64 {
        let mut h = 0xcbf2_9ce4_8422_2325_u64;
        for record in records {
            let text = flotilla_cli::json::payload_to(&record.payload).to_string();
            for byte in record.key.to_bytes().iter().chain(text.as_bytes()) {
                h = (h ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
        h
    }

    #[test]
    fn inventory_matches_golden() {
        assert_eq!(digest(Inventory::new(7, 500).records()), GOLDEN);
        assert_ne!(digest(Inventory::new(8, 500).records()), GOLDEN);
    }

    const GOLDEN: u64 = 1_157_477_084_449_851_939;

    #[test]
    fn larger_inventory_extends_smaller_one() {
        let large = Inventory::new(1, 300).records().take(100);
        assert!(Inventory::new(1, 100).records().eq(large));
    }

    #[test]
    fn inventory_covers_all_values() {
        let texts = |field: &str| -> BTreeSet<String> {
            let values =
                Inventory::new(7, 5_000).records().map(|r| flotilla_cli::json::value_to(&r.payload[field]));
            values.map(|value| value.to_string()).collect()
        };
        assert_eq!(texts("vcenter").len() as u64, VCENTERS);
        assert_eq!(texts("host").len() as u64, HOSTS);
        assert_eq!(texts("cluster").len() as u64, HOSTS / HOSTS_PER_CLUSTER);
        assert_eq!(texts("power_state").len(), 3);
    }

    #[test]
    fn records_fit_demo_collection() {
        let spec = crate::demo::collection("vms");
        spec.check().unwrap();
        for record in Inventory::new(7, 200).records() {
            spec.check_record("record", &record).unwrap();
        }
    }
}
