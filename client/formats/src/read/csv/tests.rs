use std::io::{BufReader, Cursor};

use super::*;
use crate::read::field_paths::field_name;

fn input(text: &str) -> Input {
    BufReader::new(Box::new(Cursor::new(text.as_bytes().to_vec())))
}

fn declaring(fields: &BTreeMap<String, FieldType>) -> ColumnTypes {
    ColumnTypes::new(fields, &CsvOptions::default())
}

impl ColumnTypes {
    fn with_decimal(mut self, decimal: Option<DecimalMark>) -> ColumnTypes {
        self.form.decimal = decimal;
        self
    }
}

fn open(text: &str, declared: &[(&str, FieldType)]) -> CsvRecordReader {
    let declared = declared.iter().map(|(path, kind)| ((*path).to_owned(), kind.clone())).collect();
    let mut kinds = declaring(&declared);
    kinds.infer(input(text), b',').unwrap();
    CsvRecordReader::open(input(text), b',', kinds, 0).unwrap()
}

fn rows(mut csv: CsvRecordReader) -> Vec<Result<String, String>> {
    let next = || csv.next_row().unwrap();
    let format_row = |row: RowResult| {
        row.map(|p| crate::json::payload_to(&p).to_string()).map_err(|invalid| invalid.reason)
    };
    std::iter::from_fn(next).map(format_row).collect()
}

#[test]
fn column_type_fits_all_cells() {
    let text = "id,f,b,t,zip,big,hash,owner.team,when,none\n\
                1,2,TRUE,x,01234,1,1,core,2026-01-02T03:04:05Z,\n\
                -5,2.50,false,\"\",10115,18446744073709551616,18446744073709551615,,2026-01-02T03:04:05Z,\n";
    let expected = [
        r#"{"b":true,"big":"1","f":2,"hash":1,"id":1,"owner":{"team":"core"},"t":"x","when":"2026-01-02T03:04:05Z","zip":"01234"}"#,
        r#"{"b":false,"big":"18446744073709551616","f":2.5,"hash":18446744073709551615,"id":-5,"t":"","when":"2026-01-02T03:04:05Z","zip":"10115"}"#,
    ];
    assert_eq!(rows(open(text, &[])), expected.map(|row| Ok(row.to_owned())));
    let sampled = CsvRecordReader::open(input(text), b',', ColumnTypes::default(), 5).unwrap();
    assert_eq!(rows(sampled), expected.map(|row| Ok(row.to_owned())));
}

#[test]
fn quoted_empty_cells_among_datetimes_are_missing() {
    let text = "at,n\n2026-01-02,1\n\"\",2\n2026-01-02 03:04:05.123456,3\n";
    let expected =
        [r#"{"at":"2026-01-02","n":1}"#, r#"{"n":2}"#, r#"{"at":"2026-01-02T03:04:05.123456","n":3}"#];
    assert_eq!(rows(open(text, &[])), expected.map(|row| Ok(row.to_owned())));
}

#[test]
fn declared_types_override_inferred_types() {
    let declared = [("zip", FieldType::Keyword), ("n", FieldType::Integer), ("at", FieldType::Datetime)];
    let got = rows(open("zip,n,at\n10115,7,1000\n1,many,2026-01-02T03:04:05Z\n", &declared));
    assert_eq!(got[0], Ok(r#"{"at":1000,"n":7,"zip":"10115"}"#.to_owned()));
    assert_eq!(got[1], Err("column `n`: \"many\" is not a 64-bit integer".to_owned()));
}

#[test]
fn integers_in_datetime_fields_are_dates_years_or_milliseconds() {
    let declared = [("at", FieldType::Datetime)];
    let got = rows(open("at\n20251231\n1970\n1767225600000\n-315619200000\n", &declared));
    let expected = [r#""2025-12-31""#, "1970", "1767225600000", "-315619200000"];
    assert_eq!(got, expected.map(|at| Ok(format!("{{\"at\":{at}}}"))));
    let got = rows(open("at\n0\n", &declared));
    assert!(got[0].as_ref().unwrap_err().contains("set --missing 0"), "{got:?}");
}

#[test]
fn declared_numbers_are_not_rounded() {
    let declared = [("x", FieldType::Float), ("n", FieldType::Float)];
    let text = "x;n;list\n99999999999999,99;1;\n0,30000000000000004;18446744073709551617;\n1;2;[99999999999999.99]\n";
    let mut kinds = declaring(&declared.map(|(path, kind)| (path.to_owned(), kind)).into());
    kinds.infer(input(text), b';').unwrap();
    let got = rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap());
    let reason = "has more digits than a float keeps; round it to 15 digits, or use a field of type keyword";
    assert_eq!(got[0], Err(format!("column `x`: \"99999999999999,99\" {reason}")));
    assert_eq!(got[1], Err(format!("column `n`: \"18446744073709551617\" {reason}")));
    let error = got[2].as_ref().unwrap_err();
    assert!(error.contains("[99999999999999.99]\" contains a number with more digits"), "{error}");
}

#[test]
fn numbers_with_leading_zeros_are_invalid() {
    let declared = [("plz", FieldType::Integer), ("x", FieldType::Float)];
    let got = rows(open("plz,x\n01067,1\n1067,-00.5\n0,0.5\n", &declared));
    let reason =
        "has leading zeros, which a number cannot keep; use a field of type keyword, or remove the zeros";
    assert_eq!(got[0], Err(format!("column `plz`: \"01067\" {reason}")));
    assert_eq!(got[1], Err(format!("column `x`: \"-00.5\" {reason}")));
    assert_eq!(got[2], Ok(r#"{"plz":0,"x":0.5}"#.to_owned()));
}

#[test]
fn integer_fields_accept_floats_without_fraction() {
    let text = "n\n3.0\n-2e3\n3.5\n9007199254740992.0\n";
    let got = rows(open(text, &[("n", FieldType::Integer)]));
    assert_eq!(got[..2], [r#"{"n":3}"#, r#"{"n":-2000}"#].map(|row| Ok(row.to_owned())));
    assert_eq!(got[2], Err("column `n`: \"3.5\" is not a 64-bit integer".to_owned()));
    assert_eq!(got[3], Err("column `n`: \"9007199254740992.0\" is not a 64-bit integer".to_owned()));
}

#[test]
fn json_lists_are_parsed_if_unambiguous() {
    let text = "n;tags;note;disks;said\n[1,2];\"[\"\"a\"\",\"\"b\"\"]\";[1];\"[{\"\"gb\"\":5}]\";[x]\n3;[];;[];\"[\"\"x\"\"]\"\n";
    let declared = [("n", FieldType::Integer), ("tags", FieldType::Keyword), ("note", FieldType::TEXT)];
    let mut kinds = declaring(&declared.map(|(path, kind)| (path.to_owned(), kind)).into());
    kinds.infer(input(text), b';').unwrap();
    let got = rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap());
    let first = r#"{"disks":[{"gb":5}],"n":[1,2],"note":"[1]","said":"[x]","tags":["a","b"]}"#;
    assert_eq!(
        got,
        [first, r#"{"disks":[],"n":3,"said":"[\"x\"]","tags":[]}"#].map(|row| Ok(row.to_owned()))
    );
}

#[test]
fn geo_points_are_json_or_two_columns() {
    let text =
        "at;office.lat;office.lon\n[13.5, 52];52.5;13\n\"{\"\"lat\"\": 1, \"\"lon\"\": 2}\";;\n13.5,52;;\n";
    let declared = [("at".to_owned(), FieldType::Geo), ("office".to_owned(), FieldType::Geo)].into();
    let mut kinds = declaring(&declared);
    kinds.infer(input(text), b';').unwrap();
    let got = rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap());
    assert_eq!(got[0], Ok(r#"{"at":[13.5,52],"office":{"lat":52.5,"lon":13}}"#.to_owned()));
    assert_eq!(got[1], Ok(r#"{"at":{"lat":1,"lon":2}}"#.to_owned()));
    let error = got[2].as_ref().unwrap_err();
    assert!(error.starts_with("column `at`: \"13.5,52\" is not a geo point"), "{error}");
}

#[test]
fn late_type_mismatch_makes_row_invalid() {
    let csv = CsvRecordReader::open(input("a\n1\n2\nx\n3\n"), b',', ColumnTypes::default(), 2).unwrap();
    let got = rows(csv);
    assert_eq!(got[2], Err("column `a`: \"x\" is not a 64-bit integer".to_owned()));
    assert_eq!(got[3], Ok(r#"{"a":3}"#.to_owned()));
}

#[test]
fn rows_must_match_header_width() {
    let mut csv = open("a,b\n1,2\n\n1\n1,2,3\n\"x\ny\",4\n", &[]);
    let mut results = Vec::new();
    while let Some(row) = csv.next_row().unwrap() {
        results.push((csv.line, row.map_err(|invalid| (invalid.reason, invalid.text))));
    }
    let lines: Vec<u64> = results.iter().map(|(line, _)| *line).collect();
    assert_eq!(lines, [2, 4, 5, 6]);
    assert_eq!(results[1].1, Err(("1 cells, but the header has 2".to_owned(), "1".to_owned())));
    assert_eq!(results[2].1, Err(("3 cells, but the header has 2".to_owned(), "1,2,3".to_owned())));
    assert!(results[3].1.is_ok());
}

#[test]
fn invalid_headers_are_rejected() {
    for (text, expected) in [
        ("", "is empty; the first row must contain the column names"),
        (
            ",a\n0,1\n",
            "column 1 has values, but no name in the header; add one, or write the file without an index (`index=False` in \
             pandas)",
        ),
        ("a,.b,c\n", "line 1, column 2 of the header: `.b` is not a dotted path: a step is empty"),
        ("\na,b,a\n", "line 2: header columns 1 and 3 are both named `a`; rename one of them"),
        (
            "a,\"b\n",
            "line 1, header: cell 2 has an unclosed quote; if quotes are part of the text, set --quotes none",
        ),
    ] {
        let error = ColumnTypes::default().infer(input(text), b',').unwrap_err().to_string();
        assert_eq!(error, expected, "{text:?}");
    }
}

#[test]
fn decimal_commas_are_inferred_for_the_whole_file() {
    // `1.234` is 1234 here, because its column also contains `1.000.007`. `lat` contains only decimal points.
    let text = "Umsatz;Menge;PLZ;lat;Datum;Notiz\n1234,56;1.234;01234;52.53;31.01.2025;1,5\n-2.000,5;1.000.007;10115;48.1;;ca. 3\n";
    let open = |decimal| {
        let mut kinds = ColumnTypes::default().with_decimal(decimal);
        kinds.infer(input(text), b';').unwrap();
        let has_comma = kinds.has_decimal_comma();
        (rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap()), has_comma)
    };
    let expected = [
        r#"{"Datum":"2025-01-31","Menge":1234,"Notiz":"1,5","PLZ":"01234","Umsatz":1234.56,"lat":52.53}"#,
        r#"{"Menge":1000007,"Notiz":"ca. 3","PLZ":"10115","Umsatz":-2000.5,"lat":48.1}"#,
    ];
    assert_eq!(open(None), (expected.map(|row| Ok(row.to_owned())).to_vec(), true));
    assert_eq!(open(Some(DecimalMark::Comma)).0[0], Ok(expected[0].to_owned()));
    let (point, has_comma) = open(Some(DecimalMark::Point));
    assert!(!has_comma && point[0].as_ref().unwrap().contains(r#""Umsatz":"1234,56""#), "{point:?}");
    let sampled = CsvRecordReader::open(input(text), b';', ColumnTypes::default(), 5).unwrap();
    assert!(sampled.has_decimal_comma());
    assert_eq!(rows(sampled)[0], Ok(expected[0].to_owned()));
    // Declared fields use the decimal mark of the file as well.
    let mut kinds = declaring(&[("Notiz".to_owned(), FieldType::Float)].into());
    kinds.infer(input(text), b';').unwrap();
    let declared = rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap());
    assert!(declared[0].as_ref().unwrap().contains(r#""Notiz":1.5"#), "{declared:?}");
    assert_eq!(declared[1], Err("column `Notiz`: \"ca. 3\" is not a finite number".to_owned()));
    // A single text among the numbers hides the decimal commas.
    let mut kinds = declaring(&[("x".to_owned(), FieldType::Float)].into());
    let text = "id;x\n1;12,5\n2;ca. 3\n";
    kinds.infer(input(text), b';').unwrap();
    let mixed = rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap());
    let expected =
        "column `x`: \"12,5\" is not a finite number; if the file has decimal commas, set --decimal ,";
    assert_eq!(mixed[0], Err(expected.to_owned()));
}

/// Reads a file with semicolons, in which `Version` is declared as text.
fn rows_with_decimal(
    text: &str,
    decimal: Option<DecimalMark>,
) -> Result<Vec<Result<String, String>>, String> {
    let declared = [("Version".to_owned(), FieldType::Keyword)].into();
    let mut kinds = declaring(&declared).with_decimal(decimal);
    kinds.infer(input(text), b';').map_err(|error| error.to_string())?;
    Ok(rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap()))
}

#[test]
fn points_that_could_separate_thousands_are_rejected() {
    let amounts = "Name;Umsatz\nA;1.500\nB;700\nC;12.000\n";
    let expected = "column `Umsatz`: `1.500` can be 1.5 or 1500, and no other number in the file shows which; set `--decimal .` \
                    for 1.5, or `--decimal ,` for 1500";
    assert_eq!(rows_with_decimal(amounts, None), Err(expected.to_owned()));
    let sampled = CsvRecordReader::open(input(amounts), b';', ColumnTypes::default(), 5);
    assert_eq!(sampled.err().unwrap().to_string(), expected);
    for (decimal, value) in [(DecimalMark::Point, "1.5"), (DecimalMark::Comma, "1500")] {
        let rows = rows_with_decimal(amounts, Some(decimal)).unwrap();
        assert_eq!(rows[0], Ok(format!("{{\"Name\":\"A\",\"Umsatz\":{value}}}")));
    }
    // Another number decides.
    for (text, first) in [
        ("a;b\n1.500;2.5\n", r#"{"a":1.5,"b":2.5}"#),
        ("a;b\n1.500;2,5\n", r#"{"a":1500,"b":2.5}"#),
        ("a;b\n1.500;x\n0.125;y\n", r#"{"a":1.5,"b":"x"}"#),
        ("Version;b\n1.500;7\n", r#"{"Version":"1.500","b":7}"#),
    ] {
        assert_eq!(rows_with_decimal(text, None).unwrap()[0], Ok(first.to_owned()), "{text}");
    }
}

/// Returns the rows and the notes, or the error.
fn inferred(
    text: &str,
    delimiter: u8,
    declared: &[(&str, FieldType)],
) -> Result<(Vec<String>, Vec<String>), String> {
    let declared = declared.iter().map(|(path, kind)| ((*path).to_owned(), kind.clone())).collect();
    let mut kinds = declaring(&declared);
    kinds.infer(input(text), delimiter).map_err(|error| error.to_string())?;
    let notes = kinds.notes.to_vec();
    let csv = CsvRecordReader::open(input(text), delimiter, kinds, 0).unwrap();
    Ok((rows(csv).into_iter().map(Result::unwrap).collect(), notes))
}

#[test]
fn exported_numbers_keep_their_decimal_point() {
    let row = r#"{"key":1,"kg":1.125,"size":"7,5"}"#.to_owned();
    assert_eq!(inferred("key\tkg\t\"size\"\n1\t1.125\t7,5\n", b'\t', &[]), Ok((vec![row], Vec::new())));
    assert_eq!(inferred("kg\n1.125\n", b',', &[]), Ok((vec![r#"{"kg":1.125}"#.to_owned()], Vec::new())));
    for (text, delimiter) in [("kg\n1.125\n", b'\t'), ("n\n1.500\n750\n", b',')] {
        assert!(inferred(text, delimiter, &[]).unwrap_err().contains("set `--decimal .`"), "{text}");
    }
}

#[test]
fn other_columns_decide_ambiguous_numbers_only_if_they_agree() {
    let (rows, notes) = inferred("n;price\n1.500;0,5\n", b';', &[]).unwrap();
    assert_eq!(rows, [r#"{"n":1500,"price":0.5}"#]);
    assert_eq!(notes, ["column `n`: `1.500` is read as 1500; set `--decimal .` if it is 1.5"]);
    let (rows, notes) = inferred("n;kg\n1.500;2.25\n", b';', &[]).unwrap();
    assert_eq!(rows, [r#"{"kg":2.25,"n":1.5}"#]);
    assert_eq!(notes, ["column `n`: `1.500` is read as 1.5; set `--decimal ,` if it is 1500"]);
    let error = inferred("lat;lon;price\n52.531;13.41;0,5\n", b';', &[]).unwrap_err();
    assert!(error.starts_with("column `lat`: `52.531` can be 52.531 or 52531, and the other"), "{error}");
    let (rows, notes) = inferred("n\n1.500\n1.500.000\n", b';', &[]).unwrap();
    assert_eq!((rows, notes), (vec![r#"{"n":1500}"#.to_owned(), r#"{"n":1500000}"#.to_owned()], Vec::new()));
}

#[test]
fn codes_with_an_exponent_are_text() {
    let (rows, _) = inferred("code,x,y\n1E3,1e+20,1.5e7\n12E4,1e-7,2\n", b',', &[]).unwrap();
    assert!(
        rows[0].starts_with(r#"{"code":"1E3","x":1"#) && rows[0].ends_with(r#""y":15000000.0}"#),
        "{rows:?}"
    );
    assert!(rows[1].starts_with(r#"{"code":"12E4","x":1e-"#), "{rows:?}");
}

#[test]
fn names_lose_final_dots_and_empty_rows_are_skipped() {
    let (rows, notes) = inferred("Nr.;Tsd. \n;\n1;2\n;\n", b';', &[]).unwrap();
    assert_eq!(rows, [r#"{"Nr":1,"Tsd":2}"#]);
    assert_eq!(notes[0], "column `Nr.` becomes the field `Nr`, because names cannot end with a dot");
    assert_eq!((notes.len(), field_name("Nr."), field_name("Nr")), (2, "Nr", "Nr"));
}

#[test]
fn columns_with_a_parent_keep_their_whole_name() {
    let (rows, notes) = inferred("Art.;Art.-Nr.;Maß.x;Art.-Nr.x.y\nA;7;1;2\n", b';', &[]).unwrap();
    assert_eq!(rows, [r#"{"Art":"A","Art.-Nr":7,"Art.-Nr.x.y":2,"Maß":{"x":1}}"#]);
    assert_eq!(
        notes[2],
        "the columns `Art` and `Art.-Nr` become separate fields, because `Art` cannot have both a value and subfields; to declare \
         the types of both, rename one of them"
    );
    assert_eq!(notes.len(), 4, "{notes:?}");
}

#[test]
fn commas_between_groups_of_digits_are_read() {
    let (rows, notes) = inferred("n;m\n1,234.56;1,234\n856,096;12\n7;-0\n", b';', &[]).unwrap();
    assert_eq!(rows[..2], [r#"{"m":1234,"n":1234.56}"#, r#"{"m":12,"n":856096}"#]);
    assert!(notes.len() == 1 && notes[0].contains("`1,234` is read as 1234"), "{notes:?}");
    let text = "n;m\n856,096;12,50\n-0;3\n";
    let rows = rows_with_decimal(text, Some(DecimalMark::GroupedPoint)).unwrap();
    assert_eq!(rows[0], Ok(r#"{"m":"12,50","n":856096}"#.to_owned()));
    assert_eq!(rows[1], Ok(r#"{"m":"3","n":0}"#.to_owned()));
    let mut kinds = ColumnTypes::default().with_decimal(Some(DecimalMark::GroupedPoint));
    kinds.infer(input(text), b';').unwrap();
    assert!(kinds.notes[0].contains("`12,50`; write numbers as 1234.5"), "{:?}", kinds.notes);
    let declared = open("n\n\"856,096\"\n", &[("n", FieldType::Integer)]);
    assert_eq!(self::rows(declared), [Ok(r#"{"n":856096}"#.to_owned())]);
}

#[test]
fn signs_and_numbers_without_integer_part_are_read() {
    let text = "a,b,c,d,e\n+3.00,.5,-0,+49,+1.4805058800\n-1.50,-.5,7,+1,+49.3012345678\n";
    let (rows, _) = inferred(text, b',', &[]).unwrap();
    assert_eq!(
        rows,
        [
            r#"{"a":3.0,"b":0.5,"c":0,"d":"+49","e":"+1.4805058800"}"#,
            r#"{"a":-1.5,"b":-0.5,"c":7,"d":"+1","e":"+49.3012345678"}"#
        ]
    );
    let (rows, _) = inferred("a;b\n+3,00;,5\n", b';', &[]).unwrap();
    assert_eq!(rows, [r#"{"a":3.0,"b":0.5}"#]);
}

#[test]
fn dates_with_the_year_first_are_datetimes() {
    let (rows, notes) = inferred("a,b\n2025/03/19,31-Jan-2025\n", b',', &[]).unwrap();
    assert_eq!((rows, notes), (vec![r#"{"a":"2025-03-19","b":"2025-01-31"}"#.to_owned()], Vec::new()));
}

#[test]
fn quoted_decimal_commas_need_an_option() {
    let mut kinds = ColumnTypes::default().with_decimal(Some(DecimalMark::Point));
    kinds.infer(input("x\n\"12,50\"\n"), b',').unwrap();
    assert!(kinds.notes[0].ends_with("`12,50`; if this is a decimal comma, set `--decimal ,`"));
}

#[test]
fn excel_separators_and_empty_columns_are_skipped() {
    let text = "sep=;\r\nid;name;;\r\n1;A;;\r\n2;B; ;\"\"\r\n";
    let mut kinds = ColumnTypes::default();
    assert_eq!(kinds.infer(input(text), b';').unwrap(), 2);
    let mut csv = CsvRecordReader::open(input(text), b';', kinds, 0).unwrap();
    csv.next_row().unwrap().unwrap().unwrap();
    assert_eq!(csv.line, 3);
    assert_eq!(rows(csv), [Ok(r#"{"id":2,"name":"B"}"#.to_owned())]);
    // A value after the sample.
    let sampled = CsvRecordReader::open(input("id;\n1;\n2;x\n"), b';', ColumnTypes::default(), 1).unwrap();
    assert_eq!(rows(sampled)[1], Err("column 2 has a value, but no name in the header".to_owned()));
}

#[test]
fn invalid_rows_contain_the_text_of_the_file() {
    let text = "id;n\n1;\"5\"\n\"2\";x\n";
    for sample in [0, 1, 5] {
        let mut kinds = declaring(&[("n".to_owned(), FieldType::Integer)].into());
        kinds.infer(input(text), b';').unwrap();
        let mut csv = CsvRecordReader::open(input(text), b';', kinds, sample).unwrap();
        assert!(csv.next_row().unwrap().unwrap().is_ok());
        assert_eq!(csv.next_row().unwrap().unwrap().unwrap_err().text, "\"2\";x", "{sample}");
    }
}

#[test]
fn exported_vectors_are_found() {
    let vectors = |text: &str| {
        let csv = open(text, &[]);
        csv.exported_vectors().into_iter().map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(vectors("key,n,vector:a,vector:b\n1,2,[1],\n"), ["vector:a", "vector:b"]);
    assert!(vectors("id,vector:a\n1,[1]\n").is_empty() && vectors("key,n\n1,2\n").is_empty());
}

#[test]
fn decimal_points_prove_that_commas_separate_groups() {
    let text = "n;m\n1,234;1.5\n2,345;2\n";
    let mut kinds = ColumnTypes::default();
    kinds.infer(input(text), b';').unwrap();
    let got = rows(CsvRecordReader::open(input(text), b';', kinds, 0).unwrap());
    assert_eq!(got[0], Ok(r#"{"m":1.5,"n":1234}"#.to_owned()));
}

#[test]
fn exported_keys_keep_their_signs() {
    for key in ["$5", "1 234", "5-"] {
        let mut csv = open(&format!("key,n\n{key},1\n6,2\n"), &[]);
        csv.set_key_column("key");
        csv.next_row().unwrap();
        assert_eq!(csv.key, Some(Key::from(key)));
    }
}

/// Returns the keys in the column `id` of a file with semicolons.
fn keys(text: &str) -> Vec<Option<Key>> {
    let mut kinds = ColumnTypes::default();
    kinds.infer(input(text), b';').unwrap();
    let mut csv = CsvRecordReader::open(input(text), b';', kinds, 0).unwrap();
    csv.set_key_column("id");
    let mut keys = Vec::new();
    while let Some(row) = csv.next_row().unwrap() {
        assert_eq!(row.unwrap().contains_key("id"), csv.key.is_some(), "{text}");
        keys.push(csv.key.clone());
    }
    keys
}

#[test]
fn keys_equal_the_value_of_their_field() {
    let one = Some(Key::from(1));
    let na = Some(Key::from("NA"));
    assert_eq!(keys("id ; v\n  1; 10\n 2 ;5\n"), [one.clone(), Some(2.into())]);
    assert_eq!(
        keys("id\n-0\n1.0\n1.50\n+3.00\n"),
        [Key::from(0), 1.into(), "1.50".into(), 3.into()].map(Some)
    );
    // Missing values would replace each other.
    assert_eq!(keys("id;v\n1;1\nNA;2\n-;3\n"), [one, None, None]);
    assert_eq!(keys("id;v\nA-1;1\nNA;2\nNA;3\n-;4\n"), [Some(Key::from("A-1")), None, None, None]);
    // Country codes.
    assert_eq!(keys("id;v\nNA;2\nDE;3\n"), [na, Some("DE".into())]);
}

#[test]
fn keys_use_the_decimal_mark_of_the_file() {
    let [one, thousand, text] = [Key::from(1), 1_000.into(), "1.000".into()].map(Some);
    assert_eq!(keys("id;n\n1;2.5\n1.000;3\n;4\n"), [one.clone(), one.clone(), None]);
    assert_eq!(keys("id;n\n1;2,5\n1.000;3\n"), [one.clone(), thousand]);
    assert_eq!(keys("id;n\n1;2,5\n1.000;3\nA-7;4\n"), [one, text, Some("A-7".into())]);
}

#[test]
fn words_for_missing_values_do_not_change_the_type() {
    let text =
        "id,n,x,on,at,code\n1,5,NaN,true,NULL,NA\n2,NA,2.5,\\N,2026-01-02,DE\n3, 7 ,#N/A,false,2026-01-03,\n";
    let expected = [
        r#"{"code":"NA","id":1,"n":5,"on":true}"#,
        r#"{"at":"2026-01-02","code":"DE","id":2,"x":2.5}"#,
        r#"{"at":"2026-01-03","id":3,"n":7,"on":false}"#,
    ];
    assert_eq!(rows(open(text, &[])), expected.map(|row| Ok(row.to_owned())));
    let declared = rows(open("n,k\nNA,NA\n", &[("n", FieldType::Integer), ("k", FieldType::Keyword)]));
    assert_eq!(declared, [Ok(r#"{"k":"NA"}"#.to_owned())]);
}

#[test]
fn numbers_and_dates_in_other_notations_are_reported() {
    let text =
        "a;b;zip;price;rate;when;known\n1;x;01234;1'234.50;12 %;1/31/2026;5 %\n2;y;10115;99;5;2/1/2026;\n";
    let mut kinds = declaring(&[("known".to_owned(), FieldType::Keyword)].into());
    kinds.infer(input(text), b';').unwrap();
    let example = |note: &String| note.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
    let examples: Vec<Vec<String>> = kinds.notes.iter().map(example).collect();
    assert_eq!(examples, [["rate", "12 %"]]);
    let sampled = CsvRecordReader::open(input(text), b';', ColumnTypes::default(), 5).unwrap();
    assert_eq!(sampled.notes.len(), 2);
}

#[test]
fn row_with_too_many_cells_is_not_the_header() {
    let got = rows(open("land,2020,2021\nChile,1,2\nKorea, Rep.,5,6\nMali,7,8\n", &[]));
    assert_eq!(got[0], Ok(r#"{"2020":1,"2021":2,"land":"Chile"}"#.to_owned()));
    assert!(got[1].is_err() && got[2].is_ok(), "{got:?}");
}

#[test]
fn only_titles_and_a_last_total_are_skipped() {
    for (text, first, count) in [
        (
            "Exported,2026-01-31,\nBy,Ann,\n\nname,city,land\na,b,c\n",
            r#"{"city":"b","land":"c","name":"a"}"#,
            1,
        ),
        ("land,2020,2021\nDE,1,2\n", r#"{"2020":1,"2021":2,"land":"DE"}"#, 1),
        ("name,n\nTotal,1\nShell,2\nSum:,3\n", r#"{"n":1,"name":"Total"}"#, 2),
        ("name,city\nTotal,Paris\n", r#"{"city":"Paris","name":"Total"}"#, 1),
    ] {
        let (rows, _) = inferred(text, b',', &[]).unwrap();
        assert_eq!((rows[0].as_str(), rows.len()), (first, count), "{text}");
    }
}
