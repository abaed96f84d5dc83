//! Tests without a graph. `tests/packages/test_local_models.py` covers downloads and real models.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use flotilla_models::Error;
use flotilla_port::budget::{Owner, RequestAccount};
use futures::FutureExt;
use serde_json::{Value, json};

use crate::files::{Kind, ModelFiles};
use crate::hub::is_plain_path;
use crate::settings::{Pooling, Settings, Task};
use crate::tokenizer::Tokenizer;
use crate::workers::Workers;
use crate::{LocalModel, ModelSource};

/// Reads the settings of a model with CLS pooling and 512 positions, in which `changes` replaces files.
fn settings(changes: Value, tokens_max: Option<u32>) -> Result<Settings, Error> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("pool")).unwrap();
    let files = json!({
        "config.json": {"max_position_embeddings": 514, "model_type": "mpnet"},
        "modules.json": [{"path": "pool", "type": "sentence_transformers.models.Pooling"}],
        "pool/config.json": {"pooling_mode_cls_token": true, "pooling_mode_mean_tokens": false},
        "tokenizer_config.json": {"model_max_length": 1e30},
    });
    for (name, content) in files.as_object().unwrap().iter().chain(changes.as_object().unwrap()) {
        std::fs::write(folder.path().join(name), content.to_string()).unwrap();
    }
    let source = ModelSource::Folder(folder.path().to_owned());
    let model = LocalModel {
        source,
        file: None,
        pooling: None,
        tokens_max,
        query_prefix: None,
        passage_prefix: None,
    };
    let files = ModelFiles::open(&model.source, None)?;
    Settings::read(&files, &model, Kind::read(&files)?)
}

/// Returns a tokenizer with a limit of 8 tokens. Its file pads to 20 tokens and cuts at 4.
fn tokenizer() -> Tokenizer {
    let file = json!({
        "truncation": {"max_length": 4, "strategy": "LongestFirst", "stride": 0},
        "padding": {"strategy": {"Fixed": 20}, "direction": "Right", "pad_id": 0, "pad_type_id": 0, "pad_token": "?"},
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": {"type": "BertProcessing", "cls": ["<", 8], "sep": [">", 9]},
        "model": {"type": "WordLevel", "unk_token": "?", "vocab": {"?": 0, "a": 1, "b": 2}},
    });
    Tokenizer::new(file.to_string().as_bytes(), &settings(json!({}), Some(8)).unwrap()).unwrap()
}

#[test]
fn settings_follow_the_files() {
    let plain = settings(json!({}), None).unwrap();
    assert_eq!(plain.task, Task::Embed { pooling: Pooling::Cls, is_normalized: false });
    assert_eq!(plain.tokens_max, 512);

    let files = json!({
        "pool/config.json": {"pooling_mode": "lasttoken"},
        "sentence_bert_config.json": {"max_seq_length": 384},
        "config_sentence_transformers.json": {"prompts": {"query": "q: ", "document": "", "passage": "p: "}},
    });
    let prompted = settings(files, None).unwrap();
    assert_eq!(prompted.task, Task::Embed { pooling: Pooling::Last, is_normalized: false });
    assert_eq!(prompted.tokens_max, 384);
    assert_eq!([prompted.query_prefix, prompted.passage_prefix], ["q: ", "p: "]);
}

#[test]
fn unknown_and_unsupported_settings_are_errors() {
    let two_modes = json!({"pooling_mode_cls_token": true, "pooling_mode_mean_tokens": true});
    for (files, expected) in [
        (json!({"modules.json": [{"path": "", "type": "models.LSTM"}]}), "`LSTM`"),
        (
            json!({"modules.json": [{"path": "", "type": "Normalize"}, {"path": "", "type": "Dense"}]}),
            "`Dense`",
        ),
        (json!({"modules.json": 1}), "cannot read `modules.json`"),
        (json!({"pool/config.json": two_modes}), "`cls_token+mean_tokens`"),
        (json!({"pool/config.json": {"include_prompt": false}}), "include_prompt"),
        (json!({"config.json": {}}), "set `max_tokens`"),
    ] {
        let message = settings(files, None).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
    assert!(settings(json!({}), Some(513)).unwrap_err().to_string().contains("512, got 513"));
}

#[test]
fn pooling_combines_tokens() {
    let vectors =
        [Pooling::Mean, Pooling::Cls, Pooling::Last].map(|mode| mode.apply(&[1.0, 2.0, 3.0, 6.0], 2));
    assert_eq!(vectors, [[2.0, 4.0], [1.0, 2.0], [3.0, 6.0]]);
}

#[test]
fn paths_cannot_leave_their_folder() {
    assert!(is_plain_path("onnx/model_v1.5-int8.onnx"));
    for path in ["", "/a", "a/../b", "a?b", "a\\b", "%2e%2e"] {
        assert!(!is_plain_path(path), "{path}");
    }
}

#[test]
fn every_cut_is_reported() {
    let tokenizer = tokenizer();
    for (text, ids, is_truncated) in [
        (String::new(), &[8, 9][..], false),
        ("a ".repeat(6), &[8, 1, 1, 1, 1, 1, 1, 9], false),
        ("a ".repeat(7), &[8, 1, 1, 1, 1, 1, 1, 9], true),
        ("a ".repeat(10_000_000), &[8, 1, 1, 1, 1, 1, 1, 9], true),
        (format!("a{}b", " ".repeat(100)), &[8, 1, 2, 9], false),
        (format!("a{}b", "\u{2003}".repeat(1000)), &[8, 1, 9], true),
    ] {
        let sequence = tokenizer.encode(None, &text).unwrap();
        assert_eq!(sequence.ids, ids);
        assert_eq!(sequence.is_truncated, is_truncated, "{text:.40}");
    }
}

#[test]
fn pair_has_token_types_and_keeps_its_shorter_text() {
    let sequence = tokenizer().encode(Some("a a"), "b b b b").unwrap();
    assert_eq!(sequence.ids, [8, 1, 1, 9, 2, 2, 2, 9]);
    assert_eq!(sequence.type_ids, [0, 0, 0, 0, 1, 1, 1, 1]);
    assert!(sequence.is_truncated);
}

#[tokio::test]
async fn long_write_delays_only_the_writes_of_its_caller() {
    let workers = Workers::new(1);
    let account = RequestAccount::new(Arc::default(), Duration::MAX);
    account.clone().enter(|| RequestAccount::open(Owner::Anonymous)).unwrap();
    let (release, released) = mpsc::channel::<()>();
    let mut blocker = account.clone().scope(workers.records.run(false, move |_| Ok(released.recv()))).boxed();
    assert!((&mut blocker).now_or_never().is_none());

    let (started, starts) = mpsc::channel();
    let cancelled = workers.records.run(false, move |_| Ok(started.send(())));
    assert!(account.clone().scope(cancelled).now_or_never().is_none());
    assert!(starts.recv().is_err(), "a cancelled job never starts");

    assert_eq!(account.clone().scope(workers.queries.run(false, |_| Ok(1))).await, Ok(1));
    for is_background in [false, true] {
        assert_eq!(workers.records.run(is_background, |_| Ok(1)).await, Ok(1));
    }
    drop(release);
    assert!(blocker.await.is_ok());
    assert!(!account.cost().cpu_time.is_zero());
}

#[tokio::test]
async fn lane_survives_a_panic() {
    let lane = Workers::new(1).records;
    assert!(matches!(lane.run::<()>(false, |_| panic!("planted")).await, Err(Error::Faulty(_))));
    assert_eq!(lane.run(false, |_| Ok(1)).await, Ok(1));
}
