//! Tests of the documentation: all commands in the README, in the book and in help texts must parse, and the
//! documented limits must be correct.

use flotilla_model::limits::*;

use super::*;

const README: &str = include_str!("../../../../README.md");
const LIMITS: &str = include_str!("../../../../docs/src/limits.md");
const BOOK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src");
const API: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/flotilla/v1");

/// Splits an example into words like a shell. Supports spaces, single quotes and `$(...)`; `>` or `|` ends
/// the command.
fn words(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut is_quoted = false;
    let mut depth = 0;
    for c in line.chars() {
        match c {
            '\'' => is_quoted = !is_quoted,
            '>' | '|' if !is_quoted && depth == 0 => break,
            ' ' if !is_quoted && depth == 0 => words.push(String::new()),
            c => {
                depth = depth + i32::from(c == '(') - i32::from(c == ')');
                words.last_mut().unwrap().push(c);
            }
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

fn parse(line: &str) {
    // Text after three spaces explains the example.
    let example = line.trim().split("   ").next().unwrap();
    let mut words = words(example.trim_prefix("$ "));
    for word in &mut words {
        if word.starts_with("$(") {
            *word = "1".to_owned();
        } else if word.as_str() == r#""$before""# {
            *word = "2026-12-21T10:00:00Z".to_owned();
        }
    }
    let mut words = words.into_iter().skip_while(|word| word != "flotilla").peekable();
    if words.peek().is_some() {
        Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{example}\n{error}"));
    }
}

fn examples(command: &clap::Command, found: &mut Vec<String>) {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    assert!(
        command.get_name() == "help" || help.contains("Examples:"),
        "{} shows no example",
        command.get_name()
    );
    let lines = help.lines().filter(|line| line.starts_with("  ") && line.contains("flotilla"));
    found.extend(lines.map(str::to_owned));
    command.get_subcommands().for_each(|command| examples(command, found));
}

#[test]
fn help_examples_parse() {
    let mut command = Cli::command();
    command.build();
    command.debug_assert();
    let mut found = Vec::new();
    examples(&Cli::command(), &mut found);
    assert!(found.len() > 30, "{}", found.len());
    found.iter().for_each(|line| parse(line));
}

#[test]
fn help_lists_each_command_in_one_group() {
    let program = Cli::command();
    let mut all: Vec<&str> = program.get_subcommands().map(clap::Command::get_name).collect();
    let mut grouped: Vec<&str> = help::GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    all.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, all);
    let text = help::with_groups(program).render_help().to_string();
    assert!(text.contains("[COMMAND]\n\nStart here:\n  demo         Runs a demo"), "{text}");
    assert!(text.contains("--version") && text.contains("Examples:"), "{text}");
}

/// Returns the commands without subcommands, with the path of their names.
fn leaves(command: &clap::Command, path: &str, found: &mut Vec<(String, clap::Command)>) {
    let path = format!("{path} {}", command.get_name());
    if command.get_subcommands().next().is_none() {
        return found.push((path, command.clone()));
    }
    command.get_subcommands().for_each(|command| leaves(command, &path, found));
}

#[test]
fn client_commands_share_their_options() {
    let mut program = Cli::command();
    program.build();
    let mut found = Vec::new();
    leaves(&program, "", &mut found);
    let others = [
        "demo",
        "up",
        "open",
        "console",
        "node",
        "replica",
        "router",
        "builder",
        "operator",
        "mcp",
        "completions",
        "man",
        "help",
    ];
    found.retain(|(path, _)| !path.split(' ').any(|name| others.contains(&name)));
    assert!(found.len() > 30, "{}", found.len());
    for (path, command) in found {
        let option = |name: &str| command.get_arguments().find(|argument| argument.get_long() == Some(name));
        let output = option("output").unwrap_or_else(|| panic!("{path} has no --output"));
        assert!(output.get_possible_values().iter().any(|value| value.get_name() == "json"), "{path}");
        if let Some(to) = option("to") {
            assert!(option("data").or(option("data-dir")).is_some(), "{path}");
            assert_eq!(to.get_env(), Some("FLOTILLA_URL".as_ref()), "{path}");
            assert_eq!(to.get_default_values(), ["http://127.0.0.1:15002"], "{path}");
        }
        // Filters can start with a minus sign, as in `-5 <= n < 5`.
        let is_filter = |argument: &&clap::Arg| argument.get_id().as_str().starts_with("filter");
        assert!(
            command.get_arguments().filter(is_filter).all(clap::Arg::is_allow_hyphen_values_set),
            "{path}"
        );
        for argument in command.get_positionals() {
            let names = argument.get_value_names().unwrap_or_default();
            assert!(!names.iter().any(|name| name == "FILTER") || option("filter").is_some(), "{path}");
        }
    }
}

/// The commands that change a collection, each with its other required arguments.
const WRITING_COMMANDS: &[&str] = &[
    "aliases set a",
    "collections create",
    "collections delete",
    "collections update --replicas 1",
    "delete --key 1",
    "grow --partitions 2",
    "import --vectors v.npy",
    "patch --key 1 --set a=1",
    "promote",
    "undo",
];
/// The commands that have a default for their collection, in the same form.
const COMMANDS_WITH_DEFAULT: &[&str] = &[
    "aggregate --sum a",
    "analyze words --field a",
    "backup create --into file:///b",
    "collections compact",
    "collections describe",
    "count",
    "duplicates --score-threshold 0.9",
    "export",
    "history",
    "ingest folder",
    "neighbors",
    "query",
    "restore --from file:///b",
    "scan",
    "search --key 1",
    "sync postgres://db/shop --table t",
    "sync remove s",
    "verify",
    "watch",
];

#[test]
fn collection_is_an_argument_or_an_option() {
    for line in WRITING_COMMANDS.iter().chain(COMMANDS_WITH_DEFAULT) {
        for form in ["docs", "--collection docs"] {
            let parsed = Cli::try_parse_from(words(&format!("flotilla {line} {form}"))).unwrap();
            assert!(format!("{parsed:?}").contains(r#""docs""#), "{parsed:?}");
        }
        let without_name = Cli::try_parse_from(words(&format!("flotilla {line}")));
        assert_eq!(without_name.is_err(), WRITING_COMMANDS.contains(line), "{line}");
    }
}

/// Clap ignores `requires` if the required option conflicts with a present one.
#[test]
fn option_without_an_effect_is_rejected() {
    for (line, options) in [
        ("patch c --filter n<3 --set n=7", &["--if-version 9"][..]),
        ("search c --vector [1]", &["--row 1"]),
        ("search c --key 1", &["--row 1", "--negative 2"]),
        ("search c --near-text a", &["--row 1", "--negative 2"]),
        ("search c --text a --passages-as-hits", &["--group-size 2"]),
        ("query c --count", &["--descending"]),
        ("scan c --key-prefix a", &["--descending"]),
        ("import c --records a.csv --mode insert", &["--yes", "--allow-unknown-fields"]),
        (
            "collections update c --change-model m",
            &["--model n", "--query-prefix a", "--passage-prefix a", "--replaces v"],
        ),
    ] {
        parse(&format!("flotilla {line}"));
        for option in options {
            let error = Cli::try_parse_from(words(&format!("flotilla {line} {option}"))).expect_err(option);
            assert_eq!(error.kind(), clap::error::ErrorKind::ArgumentConflict, "{line} {option}");
        }
    }
}

#[test]
fn usage_lists_the_arguments_in_their_order() {
    let mut root = Cli::command();
    root.build();
    let mut found = Vec::new();
    root.get_subcommands().for_each(|command| leaves(command, "", &mut found));
    for (path, command) in found {
        let usage = command.clone().render_usage().to_string();
        let mut arguments: Vec<&clap::Arg> = command.get_positionals().collect();
        arguments.sort_by_key(|argument| argument.get_index());
        let names = arguments.iter().filter_map(|argument| argument.get_value_names()?.first());
        assert!(names.filter_map(|name| usage.rfind(name.as_str())).is_sorted(), "{path}: {usage}");
    }
}

#[test]
fn all_commands_with_a_collection_are_listed() {
    // The order of their two collections matters, so these commands have no option.
    let pairs = ["branch", "diff", "collections rename"];
    let listed = [WRITING_COMMANDS, COMMANDS_WITH_DEFAULT, &pairs].concat();
    let mut found = Vec::new();
    Cli::command().get_subcommands().for_each(|command| leaves(command, "", &mut found));
    for (path, command) in found {
        let has_collection = command.get_arguments().any(|argument| {
            let help = argument.get_help().map(ToString::to_string).unwrap_or_default().to_lowercase();
            argument.get_long() == Some("collection")
                || argument.is_positional() && help.contains("collection")
        });
        let is_listed = listed.iter().any(|line| words(line).starts_with(&words(&path)));
        assert_eq!(has_collection, is_listed, "{path}");
    }
}

#[test]
fn documented_commands_parse() {
    let paths = std::fs::read_dir(BOOK).unwrap().map(|entry| entry.unwrap().path());
    let pages = paths.filter(|path| path.is_file()).map(|path| std::fs::read_to_string(path).unwrap());
    let mut count = 0;
    for page in pages.chain([README.to_owned()]) {
        let blocks = page.split("```").skip(1).step_by(2);
        let shell = blocks.filter(|block| block.starts_with("sh\n") || block.starts_with("console\n"));
        // A backslash continues a command on the next line.
        let shell: String = shell.map(|block| block.replace("\\\n", " ")).collect();
        let lines = shell.lines().filter(|line| line.starts_with("flotilla "));
        lines.for_each(|line| {
            parse(line);
            count += 1;
        });
    }
    assert!(count > 80, "{count}");
}

/// Converts a field name from JSON to the `.proto` files.
fn snake_case(name: &str) -> String {
    let mut snake_case = String::new();
    for char in name.chars() {
        if char.is_ascii_uppercase() {
            snake_case.push('_');
        }
        snake_case.push(char.to_ascii_lowercase());
    }
    snake_case
}

#[test]
fn documented_messages_contain_only_fields_of_the_api() {
    let files = std::fs::read_dir(API).unwrap();
    let api: String = files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let page = std::fs::read_to_string(format!("{BOOK}/clients.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("gRPC\n")).unwrap();
    let mut count = 0;
    for block in section.split("```").skip(1).step_by(2) {
        let parts: Vec<&str> = block.split('"').collect();
        // Every other part is in quotes. A colon follows the name of a field.
        let (pairs, _) = parts[1..].as_chunks();
        for [name, _] in pairs.iter().filter(|[_, rest]| rest.trim_start().starts_with(':')) {
            let is_payload = *name == "cpu";
            let declaration = format!(" {} = ", snake_case(name));
            assert!(is_payload || api.contains(&declaration), "the API has no field `{name}`");
            count += 1;
        }
    }
    assert!(count > 20, "{count}");
}

#[test]
fn documented_limits_are_correct() {
    let rows = LIMITS.lines().filter_map(|line| line.strip_prefix("| ")).skip(1);
    let documented: Vec<u64> =
        rows.map(|row| row.split('|').nth(1).unwrap().trim().parse().unwrap()).collect();
    let limits = [
        u64::from(DIMS_MAX),
        VECTORS_MAX as u64,
        FIELDS_MAX as u64,
        NAME_BYTES_MAX as u64,
        KEY_BYTES_MAX as u64,
        PAYLOAD_BYTES_MAX as u64,
        PAYLOAD_DEPTH_MAX as u64,
        BATCH_MAX as u64,
        PATCH_PATHS_MAX as u64,
        PATCH_MATCHES_MAX as u64,
        PATCH_BYTES_MAX as u64,
        REPLACES_OPEN_MAX as u64,
        PROJECTION_MAX as u64,
        ORDER_FIELDS_MAX as u64,
        u64::from(LIMIT_MAX),
        SEARCHES_MAX as u64,
        EXAMPLES_MAX as u64,
        u64::from(GROUP_SIZE_MAX),
        AGGREGATIONS_MAX as u64,
        AGGREGATION_DEPTH_MAX as u64,
        u64::from(TERMS_MAX),
        GROUPS_MAX as u64,
        DISTINCT_VALUES_MAX as u64,
        RANGES_MAX as u64,
        HAVING_MAX as u64,
        PERCENTS_MAX as u64,
        GROUP_BYTES_MAX as u64,
        u64::from(EF_MAX),
        OVERSAMPLING_MAX as u64,
        FILTER_DEPTH_MAX as u64,
        FILTER_NODES_MAX as u64,
        FILTER_VALUES_MAX as u64,
        EXCEPT_VALUES_MAX as u64,
        GLOB_BYTES_MAX as u64,
        TEXT_QUERY_BYTES_MAX as u64,
        TEXT_WORDS_MAX as u64,
        TEXT_WORD_BYTES_MAX as u64,
        TEXT_EXPANSIONS_MAX as u64,
        u64::from(FUZZY_EDITS_MAX),
        TEXT_FIELDS_MAX as u64,
        TEXT_SYNONYM_WORDS_MAX as u64,
        LIST_ENTRY_WORDS_MAX as u64,
        TEXT_LIST_BYTES_MAX as u64,
        COLLECTION_LISTS_BYTES_MAX as u64,
        TENANT_LISTS_BYTES_MAX as u64,
        CLUSTER_LISTS_BYTES_MAX as u64,
        QDRANT_STOP_WORDS_BYTES_MAX as u64,
        ANALYZED_BYTES_MAX as u64,
        u64::from(HIGHLIGHT_FRAGMENTS_MAX),
        u64::from(HIGHLIGHT_CHARS_MAX),
        FILTER_TEXT_BYTES_MAX as u64,
        COLLECTIONS_MAX as u64,
        u64::from(PARTITIONS_MAX),
        MESSAGE_BYTES_MAX as u64,
        ALIASES_MAX as u64,
        VECTOR_SLOTS_MAX as u64,
        COLLECTION_ANNOTATIONS_BYTES_MAX as u64,
        TENANT_ANNOTATIONS_BYTES_MAX as u64,
        CLUSTER_ANNOTATIONS_BYTES_MAX as u64,
        QUERY_STAGES_MAX as u64,
        QUERY_DEPTH_MAX as u64,
        STAGE_INPUTS_MAX as u64,
        QUERY_HITS_MAX as u64,
        INHERITED_FILTER_BYTES_MAX as u64,
        DIVERSIFIED_HITS_MAX as u64,
        RERANKED_HITS_MAX as u64,
        MODEL_TOKENS_MAX,
        MODEL_QUERY_BYTES_MAX as u64,
        EMBEDDED_FIELDS_MAX as u64,
        EMBEDDING_SETTING_BYTES_MAX as u64,
        FORMULA_CONDITIONS_MAX as u64,
        FORMULA_BYTES_MAX as u64,
    ];
    assert_eq!(documented, limits);
}
