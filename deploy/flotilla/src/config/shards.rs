//! The entries of `cluster.shards`.

/// Maximum number of shards in one file.
pub const SHARDS_MAX: usize = 1_024;

/// One entry of `cluster.shards`.
#[derive(Clone, Debug, PartialEq)]
pub struct Shard {
    /// The shard's id.
    pub id: u32,
    /// Address of the shard's data API, as `host:port`.
    pub address: String,
    /// Relative share of the replicas, above 0.
    pub weight: f64,
}

impl Shard {
    /// Checks and creates an entry.
    ///
    /// # Errors
    /// Describes the problem, with the limit and the value.
    pub fn new(id: u32, address: &str, weight: f64) -> Result<Shard, String> {
        if !(weight.is_finite() && weight > 0.0) {
            return Err(format!("weight must be above 0, got {weight}"));
        }
        host_and_port(address).map_err(|error| format!("address {error}"))?;
        Ok(Shard { id, address: address.to_owned(), weight })
    }

    pub(super) fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host)
    }
}

/// The one-line form: `0=db-0:15002`, or `0=db-0:15002*2` with a weight.
impl std::fmt::Display for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Shard { id, address, weight } = self;
        if *weight == 1.0 { write!(f, "{id}={address}") } else { write!(f, "{id}={address}*{weight}") }
    }
}

/// Parses a comma-separated list of shards.
///
/// # Errors
/// Describes the problem, with the limit and the value.
pub fn parse(text: &str) -> Result<Vec<Shard>, String> {
    let shards = text.split(',').map(|text| parse_shard(text.trim())).collect::<Result<Vec<_>, _>>()?;
    check_unique(&shards)?;
    Ok(shards)
}

fn parse_shard(text: &str) -> Result<Shard, String> {
    let (id, rest) = text.split_once('=').ok_or_else(|| format!("expected ID=HOST:PORT, got {text}"))?;
    let id = id.trim().parse().map_err(|_| format!("id must be a whole number, got {id}"))?;
    let (address, weight) = rest.rsplit_once('*').unwrap_or((rest, "1"));
    let weight = weight.trim().parse().map_err(|_| format!("weight must be a number, got {weight}"))?;
    Shard::new(id, address.trim(), weight)
}

/// Checks the length of the list, and that all ids and addresses are unique.
///
/// # Errors
/// Names the two conflicting shards.
pub fn check_unique(shards: &[Shard]) -> Result<(), String> {
    if shards.is_empty() || shards.len() > SHARDS_MAX {
        return Err(format!("must be 1 to {SHARDS_MAX} shards, got {}", shards.len()));
    }
    for (index, shard) in shards.iter().enumerate() {
        if let Some(other) =
            shards[..index].iter().find(|other| other.id == shard.id || other.address == shard.address)
        {
            return Err(format!("{shard} and {other} have the same id or the same address"));
        }
    }
    Ok(())
}

pub(super) fn host_and_port(text: &str) -> Result<(&str, u16), String> {
    let parts = text.rsplit_once(':').filter(|(host, _)| !host.is_empty() && !host.contains('/'));
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    parts.ok_or_else(|| format!("must be host:port, got {text}"))
}
