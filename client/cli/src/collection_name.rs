//! The collection of a command. Each command accepts it as an argument, and as the option `--collection`.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use clap::Args;
use flotilla_client::Client;
use flotilla_model::history::{MOMENT_SEPARATOR, format_time, is_label, parse_time_ms, split_moment};
use flotilla_model::template::is_template;
use flotilla_proto::v1::ListCollectionsRequest;
use itertools::Itertools as _;

use crate::datetime;

/// The id of the argument NAME in clap.
pub const NAME_ID: &str = "collection_argument";
/// The id of the group of NAME and `--collection` in clap.
pub const GROUP_ID: &str = "collection_group";
/// Maximum number of collections that the error about a missing name suggests.
const SUGGESTIONS_MAX: u32 = 5;

/// The collection that a command changes. It has no default.
pub type CollectionName = CollectionArg<true, false>;
/// A collection for which the command has its own default, such as all collections.
pub type OptionalCollection = CollectionArg<false, false>;
/// The collection that a command only reads. The command calls [`SourceCollection::resolve`] first.
pub type SourceCollection = CollectionArg<false, true>;

/// NAME or `--collection`. Commands use one of the three aliases of this type.
#[derive(Args, Clone, Debug)]
#[group(id = GROUP_ID, required = IS_REQUIRED, multiple = false)]
pub struct CollectionArg<const IS_REQUIRED: bool, const IS_SOURCE: bool> {
    #[arg(id = NAME_ID, value_name = "NAME", value_parser = Self::parse, help = Self::HELP)]
    argument: Option<String>,
    /// Same as NAME
    #[arg(long, value_name = "NAME", value_parser = Self::parse)]
    collection: Option<String>,
}

impl<const IS_REQUIRED: bool, const IS_SOURCE: bool> CollectionArg<IS_REQUIRED, IS_SOURCE> {
    const HELP: &'static str = if IS_SOURCE {
        "Collection to read; NAME@MOMENT for an earlier state, such as docs@10m [default: the only collection]"
    } else {
        "Name of the collection: 1 to 255 characters of A-Z a-z 0-9 _ - . and not starting with a dot"
    };

    fn parse(argument: &str) -> Result<String, String> {
        if IS_SOURCE { with_moment(argument) } else { Ok(argument.to_owned()) }
    }

    /// Returns the name, unless it was omitted.
    pub fn given(&self) -> Option<&str> {
        self.collection.as_deref().or(self.argument.as_deref())
    }

    /// Returns NAME, but not the value of `--collection`.
    pub fn argument(&self) -> Option<&str> {
        self.argument.as_deref()
    }

    /// Returns the name, which is empty if it was omitted.
    pub fn get(&self) -> &str {
        self.given().unwrap_or_default()
    }

    /// Replaces an alias by the name of its collection, so that all requests of a command use the same
    /// collection. Keeps the alias if the caller may not read the collection by its own name, or may not
    /// write it although the command does.
    pub async fn bind_alias(&mut self, client: &Client) {
        let mut aliases = client.list_aliases().await.unwrap_or_default();
        // An empty write only checks the right.
        if let Some(collection) = aliases.remove(self.get())
            && (IS_SOURCE || client.delete_keys(&collection, Vec::<u64>::new()).await.is_ok())
        {
            self.collection = Some(collection);
        }
    }
}

impl<const IS_SOURCE: bool> CollectionArg<false, IS_SOURCE> {
    /// Replaces an omitted name by that of the only collection that the caller may read.
    pub async fn resolve(&mut self, client: &Client) -> anyhow::Result<()> {
        if self.given().is_some() {
            return Ok(());
        }
        let request = ListCollectionsRequest { page_size: SUGGESTIONS_MAX, ..Default::default() };
        let mut page = client.find_collections(request).await.context("cannot list the collections")?;
        // A template has no records.
        if page.next_after.is_empty() {
            page.collections.retain(|collection| !is_template(&collection.spec.name));
        }
        match page.collections.as_slice() {
            [] => {
                bail!("there is no collection; `flotilla import --create` and `flotilla ingest` create one")
            }
            [only] => self.collection = Some(only.spec.name.clone()),
            several => bail!(
                "there are several collections, such as `{}`: name one as an argument or with --collection",
                several.iter().map(|collection| &collection.spec.name).join("`, `")
            ),
        }
        Ok(())
    }

    /// For a command that accepts a filter in the place of NAME: removes this filter, and returns it.
    pub(crate) fn take_filter(&mut self) -> Option<String> {
        self.argument.take_if(|argument| self.collection.is_some() || is_filter(argument))
    }
}

/// Returns whether an argument is meant as a filter, valid or not, instead of as a name.
pub(crate) fn is_filter(argument: &str) -> bool {
    argument.starts_with('-') || argument.contains(|c: char| c.is_whitespace() || "=<>~({\"'`".contains(c))
}

/// Like [`OptionalCollection`], for any number of collections.
#[derive(Args, Debug)]
#[group(id = GROUP_ID)]
pub struct CollectionList {
    /// Collections or aliases [default: all]
    #[arg(id = NAME_ID, value_name = "NAME")]
    arguments: Vec<String>,
    /// Same as NAME; can be repeated
    #[arg(long, value_name = "NAME")]
    collection: Vec<String>,
}

impl CollectionList {
    /// Returns the names of both forms.
    pub fn names(&self) -> Vec<String> {
        [self.arguments.as_slice(), &self.collection].concat()
    }
}

/// Parses a name with an optional moment, and converts an age such as `docs@10m` to a time. All requests of
/// a command then read the same state. Can be used as clap value parser.
pub fn with_moment(argument: &str) -> Result<String, String> {
    let (name, moment) = split_moment(argument);
    let Some(age) = moment.filter(|moment| !is_label(moment) && parse_time_ms(moment).is_err()) else {
        return Ok(argument.to_owned());
    };
    let age = datetime::span(age).map_err(|_| {
        format!("`{age}` is no age such as 10m, no time such as 2026-12-31T12:00:00Z and no label")
    })?;
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(age);
    Ok(format!("{name}{MOMENT_SEPARATOR}{}", format_time(time.as_millis() as u64)))
}
