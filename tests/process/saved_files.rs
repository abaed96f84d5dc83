//! Files as people and spreadsheets save them give the records of a clean file, and exports come back
//! unchanged.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value as Json, json};

use crate::files::Files;

const CLEAN: &str =
    "id,name,price,at\n1,Größe,1234.5,2026-01-31\n2,Leeds,-7.25,2026-02-03\n3,27\" TV,,2026-02-04\n";

fn sorted(files: &Files, collection: &str) -> Vec<Json> {
    let mut records = files.records(collection);
    records.sort_by_key(|record| record["key"].to_string());
    records
}

#[test]
fn saved_files_give_the_records_of_the_clean_one() {
    let files = Files::start();
    files.write("clean.csv", CLEAN);
    files.import("clean", &["--records", "clean.csv", "--key", "id"]);
    let expected = sorted(&files, "clean");
    assert_eq!(expected[2]["payload"], json!({"id": 3, "name": "27\" TV", "at": "2026-02-04"}));
    let us = "Sales 2026,,,\r,,,\rid, name, price, at\r1, Größe, \"$1,234.50\", 1/31/2026\r2, Leeds, ($7.25), 2/3/2026\r\
              3, 27\" TV, n/a, 2/4/2026\rTotal,,\"$1,227.25\",\r";
    let german =
        b"Umsatz\r\nid;name;price;at\r\n1;Gr\xf6\xdfe;1\xa0234,50;31.01.26\r\n2;Leeds;7,25-;3.2.2026\r\n\
                   3;\"27\"\" TV\";#DIV/0!;4. Feb 2026\r\n";
    let tabs = format!("\u{feff}{}", CLEAN.replace(',', "\t"));
    let utf16: Vec<u8> = tabs.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, content, note) in [
        ("us.CSV", us.as_bytes(), "skipped the total in line 7"),
        ("german.csv", german, "\"guessed_encodings\":{\"german.csv\":\"windows-1252\"}"),
        ("unicode.txt", &utf16, "encoding UTF-16LE"),
        #[cfg(feature = "documents")]
        ("sheet.xlsx", include_bytes!("saved_files/sheet.xlsx"), "reading the sheet `Data`"),
    ] {
        files.write(name, content);
        let collection = name.replace('.', "-");
        let finished = files.import(&collection, &["--records", name, "--key", "id"]);
        assert!(format!("{}{}", finished.stderr, finished.stdout).contains(note), "{finished:?}");
        assert_eq!(sorted(&files, &collection), expected, "{name}");
    }

    for (name, text, option, payload) in [
        ("dates.csv", "at\n2/3/2026\n", ["--date-order", "dmy"], json!({"at": "2026-03-02"})),
        ("groups.tsv", "n\tm\n1.500\ta\n", ["--decimal", ","], json!({"n": 1500, "m": "a"})),
        ("values.csv", "1,Ann\n2,Bob\n", ["--header-line", "0"], json!({"column_1": 1, "column_2": "Ann"})),
    ] {
        files.write(name, text);
        let error = files.error(&["import", "--collection", "refused", "--create", "--records", name]);
        assert!(error.contains(name) && error.contains(&option.join(" ")), "{error}");
        files.import(&name[..5], &["--records", name, option[0], option[1]]);
        assert_eq!(sorted(&files, &name[..5])[0]["payload"], payload);
    }

    // The invalid row follows several batches.
    let rows: String = (10..2_500).map(|id| format!("{id},1\n")).collect();
    files.write("late.csv", format!("id,price\n{rows}2500,many\n"));
    let error = files.error(&["import", "--collection", "clean", "--records", "late.csv"]);
    assert!(error.contains("late.csv: line 2492: column `price`"), "{error}");
    assert_eq!(sorted(&files, "clean"), expected);
    files.server.terminate().unwrap();
}

#[test]
fn exports_of_each_format_import_as_the_same_records() {
    const TEXTS: [&[&str]; 5] = [
        &["1.10", "007", "1,500", "+49 30 1004", "5 %", "$3", "(4)"],
        &["1/2/2026", "Jan 31, 2026", "31.01.26"],
        &["2026-01-31 08:00", "31.01.2026"],
        &["n/a", "WAHR", "true", "none"],
        &["Total", " a ", "", "=1+1", "'x", "a;b\tc", "two\r\nlines", "27\" TV", "Größe"],
    ];
    let files = Files::start();
    let mut rng = StdRng::seed_from_u64(115);
    let record = |key: u64| {
        let mut payload = json!({"x": rng.random_range(1..80) as f64 / 8.0, "in": {"n": -(key as i64)}});
        for (column, texts) in TEXTS.iter().enumerate() {
            if rng.random_bool(0.8) {
                payload[format!("t{column}")] = texts[rng.random_range(0..texts.len())].into();
            }
        }
        format!("{}\n", json!({"key": key, "payload": payload, "vectors": {"a": [1, 0], "b": [0, 0, 1]}}))
    };
    files.write("records.jsonl", (0..60).map(record).collect::<String>());
    files.import("original", &["--records", "records.jsonl", "--whole-records"]);
    let expected = sorted(&files, "original");
    for format in ["csv", "tsv", "jsonl", "parquet"] {
        let name = format!("export.{format}");
        files.run(&["export", "--collection", "original", "--file", &name]);
        files.import(format, &["--records", &name]);
        assert_eq!(sorted(&files, format), expected, "{format}");
        files.run(&["import", "--collection", "original", "--records", &name]);
        assert_eq!(sorted(&files, "original"), expected, "{format}");
    }
    files.server.terminate().unwrap();
}
