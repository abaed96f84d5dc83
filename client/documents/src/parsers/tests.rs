//! Checks each kind of lost meaning in each format. `fixtures/make.py` writes the files of other programs.

use std::io::{Cursor, Write as _};
use std::path::Path;

use serde_json::json;
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

use super::number_format::display_number;
use super::{Format, OCR_REMEDY, has_ocr};
use crate::Document;

fn parse(name: &str, bytes: impl Into<Vec<u8>>) -> Document {
    Format::of(name).unwrap().parse(bytes.into(), None).unwrap()
}

fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name)).unwrap()
}

fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    let mut writer = ZipWriter::new(Cursor::new(Vec::new()));
    let options = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
    for (name, content) in files {
        writer.start_file(*name, options).unwrap();
        writer.write_all(content.as_bytes()).unwrap();
    }
    writer.finish().unwrap().into_inner()
}

/// The parser ignores namespaces, so the elements have no prefixes.
fn word_text(body: &str) -> String {
    let level = r#"<lvl ilvl="0"><start val="5"/><numFmt val="lowerRoman"/><lvlText val="(%1)"/></lvl>"#;
    let list = r#"<num numId="1"><abstractNumId val="0"/></num>"#;
    let files = [
        ("word/document.xml", &format!("<document><body>{body}</body></document>")[..]),
        (
            "word/numbering.xml",
            &format!(r#"<a><abstractNum abstractNumId="0">{level}</abstractNum>{list}</a>"#),
        ),
        ("word/footnotes.xml", r#"<a><footnote id="7"><p><r><t>Net</t></r></p></footnote></a>"#),
    ];
    parse("a.docx", archive(&files)).text
}

/// Each page has a content stream and further entries. `/F` is Helvetica, and `/S` is Symbol.
fn pdf(pages: &[(&str, &str)]) -> Vec<u8> {
    let widths = format!("/FirstChar 0 /Widths [{}]", "500 ".repeat(256));
    let fonts = [("F", "Helvetica"), ("S", "Symbol")]
        .map(|(key, name)| format!("/{key} << /Subtype /Type1 /BaseFont /{name} {widths} >>"));
    let resources = format!("<< /Font << {} >> /XObject << /I 3 0 R >> >>", fonts.concat());
    let stream =
        |entries, data: &str| format!("<< {entries} /Length {} >>\nstream\n{data}\nendstream", data.len());
    let kids: String = (0..pages.len()).map(|index| format!("{} 0 R ", 4 + 2 * index)).collect();
    let mut objects = vec![
        "<< /Type /Catalog /Pages 2 0 R >>".to_owned(),
        format!("<< /Type /Pages /Kids [{kids}] /MediaBox [0 0 600 800] /Resources {resources} >>"),
        stream("/Subtype /Image /Width 9 /Height 9 /BitsPerComponent 8 /Filter /DCTDecode", "no image"),
    ];
    for (content, entries) in pages {
        objects
            .push(format!("<< /Type /Page /Parent 2 0 R /Contents {} 0 R {entries} >>", objects.len() + 2));
        objects.push(stream("", content));
    }
    let objects =
        objects.iter().zip(1..).map(|(object, number)| format!("{number} 0 obj\n{object}\nendobj\n"));
    format!("%PDF-1.7\n{}trailer\n<< /Root 1 0 R >>\n%%EOF\n", objects.collect::<String>()).into_bytes()
}

#[test]
fn files_of_other_programs_keep_their_meaning() {
    let parts = [
        "A dose of 20 µg suffices for 10^6 cells in the final office. The rent is ~~800~~ 900.",
        "5. Open the valve",
        "6. Close the door",
        "سلام على ميناء 2027 الكبير صباحاً",
        "חלון של Windows 11 משרד",
        "Month | Debit | Credit | Balance\nMay | 120 | | 880\nJune | | 45 | 925\nJuly | 25 | | 900",
    ];
    let names = "chromium.pdf typst.pdf libreoffice.pdf libreoffice.docx libreoffice.odt libreoffice.odp \
        pandoc.epub pandoc.pptx";
    for name in names.split(' ') {
        let text = parse(name, fixture(name)).text.replace('⁶', "^6").replace('μ', "µ");
        for part in parts {
            assert!(text.contains(part), "{name} lacks `{part}`:\n{text}");
        }
    }
}

#[test]
fn sheets_have_their_displayed_values_and_row_numbers() {
    for kind in ["ods", "xls", "xlsx"] {
        let document = parse(&format!("a.{kind}"), fixture(&format!("libreoffice.{kind}")));
        let rows = [
            "row 1 | Item | Code | Share | Day | Price",
            "row 2 | Bolt | 00123 | 25.5% | 2027-01-02 | 1,234.50 €",
            "row 4 | | ~~5~~ | | |",
        ];
        assert_eq!(document.text, format!("# Prices\n\n{}", rows.join("\n")), "{kind}");
        assert_eq!(document.fields["type"], kind);
    }
}

#[test]
fn word_keeps_what_a_reader_sees() {
    let run = |text: &str| format!("<r><t>{text}</t></r>");
    let item = format!(r#"<p><pPr><numPr><numId val="1"/></numPr></pPr>{}</p>"#, run("a"));
    let cell = |properties, text| format!("<tc><tcPr>{properties}</tcPr><p>{}</p></tc>", run(text));
    let shaded_cell = |fill, color| {
        let run = format!(r#"<r><rPr><color val="{color}"/></rPr><t>a</t></r>"#);
        format!(r#"<tbl><tr><tc><tcPr><shd fill="{fill}"/></tcPr><p>{run}</p></tc></tr></tbl>"#)
    };
    let rows = [
        cell(r#"<vMerge val="restart"/>"#, "a") + &cell(r#"<gridSpan val="2"/>"#, "b"),
        cell("<vMerge/>", "") + &cell("", "") + &cell("", "1"),
    ];
    for (body, expected) in [
        (r#"<r><t>20 </t><sym font="Symbol" char="F06D"/><t>g</t></r>"#.to_owned(), "20 µg"),
        (r#"<r><t>2</t><sym font="Private" char="F06D"/><t>g</t></r>"#.to_owned(), "2\u{fffd}g"),
        (
            format!("<oMath>{}<f><num>{}</num><den>{}</den></f></oMath>", run("3"), run("1"), run("2")),
            "3 1/2",
        ),
        (format!("<oMath><rad><deg/><e>{}</e></rad></oMath>", run("2")), "√2"),
        (r#"<r><t>25</t><footnoteReference id="7"/></r>"#.to_owned(), "25[^1]\n[^1]: Net"),
        (format!("<del>{}</del><ins>{}</ins><r><rPr><vanish/></rPr><t>3</t></r>", run("1"), run("2")), "2"),
        (format!(r#"{}<r><rPr><color val="FFFFFF"/></rPr><t>white</t></r>"#, run("black")), "black"),
        (format!(r#"{}<r><rPr><highlight val="black"/></rPr><t>b</t></r>"#, run("a")), "a"),
        (r#"<r><rPr><shd fill="000000"/></rPr><t>automatic</t></r>"#.to_owned(), "automatic"),
        (shaded_cell("1F3864", "FFFFFF"), "a"),
        (shaded_cell("auto", "FEFEFE") + &shaded_cell("1F3864", "1F3864"), ""),
        (item.repeat(2), "(v) a\n\n(vi) a"),
        (format!("<tbl><tr>{}</tr></tbl>", rows.join("</tr><tr>")), "a | b | b\na | | 1"),
    ] {
        assert_eq!(word_text(&body), expected);
    }
}

#[test]
fn open_document_keeps_what_a_reader_sees() {
    let styles = r##"<automatic-styles><style name="white"><a color="#ffffff"/></style></automatic-styles>"##;
    let form = r#"<forms><form><text id="c" current-value="Endeavour"/></form></forms>"#;
    let body = r#"<p>Ship:<control control="c"/><span style-name="white">a</span></p>
        <p><hidden-paragraph is-hidden="true"/>b</p>"#;
    let content = format!("<a>{styles}<body><text>{form}{body}</text></body></a>");
    assert_eq!(parse("a.odt", archive(&[("content.xml", &content)])).text, "Ship: Endeavour");
}

#[test]
fn html_keeps_what_a_reader_sees() {
    for (page, expected) in [
        ("<form>20 <font face=Symbol>m</font>g</form>", "20 µg"),
        ("25<sup><a href=#n>1</a></sup> on the 1<sup>st</sup>", "25[^1] on the 1st"),
        ("<math><mn>3</mn><mfrac><mn>1</mn><mn>2</mn></mfrac></math>", "3 1/2"),
        ("<style>.a{display:none}</style><p class=a>a<p hidden>b<p>c<input type=hidden value=d>", "c"),
        ("Ship: <input value=Endeavour><input type=checkbox checked>", "Ship: Endeavour ☒"),
        ("<style>#a,.b .c,td.d{display:none}</style><p id=a>a<p class=b><i class=c>b</i><p class=d>c", "c"),
        ("<p class=a>a<p>b<style>/* } */ .a { font: 1em/2 a; /* c */ display : NONE }</style>", "b"),
        (
            "<style>@media screen{div>p{display:none}} @media print{i{display:none}}</style><div><p>a</div><i>b",
            "b",
        ),
        ("<style>[data-a]{display:none!important}</style><p data-a style=display:block>a<p>b<!-- c -->", "b"),
        ("<style>.tab{display:none} .tab.open{display:block}</style><p class=tab>a", "a"),
        ("<p style=font-size:0em><b>a</b><p style=left:-9999px>b<p>c <span style=color:#fff>d", "c"),
        ("<p style='background:navy;color:white'>a<p style='background:url(b);color:white'>b", "a\n\nb"),
        ("<style>@media (min-width:9em){p{background:navy}} p{color:#fff}</style><p>a", "a"),
        ("<p style='opacity:0;animation:fade 1s forwards'>a<p style=opacity:0>b", "a"),
        ("25<a epub:type=noteref href=#n>1</a>", "25[^1]"),
        ("<table><tr><td style=visibility:hidden>1<td>2</table>", "| 2"),
        ("3<sup>1</sup>&frasl;<sub>2</sub><ol reversed start=2><li>a<li>b</ol>", "3 1/2\n\n2. a\n1. b"),
        ("<table><tr><td rowspan=2>a<td colspan=2>b<tr><td><td>1</table>", "a | b | b\na | | 1"),
    ] {
        assert_eq!(parse("a.html", page).text, expected);
    }
}

#[test]
fn pdf_keeps_what_a_reader_sees() {
    let field = "/Annots [<< /Subtype /Widget /V (Endeavour) /Rect [90 495 200 510] >>]";
    for (content, entries, expected) in [
        ("(20 ) Tj /S 10 Tf (m) Tj /F 10 Tf (g) Tj", "", "20 μg"),
        ("(10) Tj /F 7 Tf 4 Ts (6) Tj /F 10 Tf 0 Ts ( cells) Tj", "", "10^6 cells"),
        ("(Total 120) Tj 0.3 0 Td (Total 120) Tj", "", "Total 120"),
        ("(a well-) Tj (known dose of 10-) ' (20 mg) '", "", "a well-known dose of 10-20 mg"),
        (r"[(B\310) 500 (orsch)] TJ", "", "Börsch"),
        ("(800) Tj 1 g 45 495 99 20 re f 0 g 0 0 Td (900) Tj 0 0 9 9 re W n ( clipped) Tj", "", "900"),
        ("(a) Tj 50 0 Td (b) Tj 30 w 90 504 m 160 504 l S", "", "a"),
        ("(a) Tj 0 0 0 1 k 90 490 60 30 re f 50 0 Td (b) Tj", "", "a"),
        ("(a) Tj 0 0 1 rg 90 490 99 30 re f 50 0 Td (b) Tj 1 g (c) Tj", "", "a c"),
        ("(a) Tj 50 0 Td (b) Tj", "/Annots [<< /Subtype /Square /IC [0] /Rect [90 490 200 520] >>]", "a"),
        ("3 Tc (SPACED TITLE) Tj", "", "SPACED TITLE"),
        ("(Ship:) Tj", field, "Ship: Endeavour"),
        ("(shown) Tj 3 Tr ( invisible) Tj 0 Tr 1 g ( white) Tj 0 g 0 -900 Td (outside) Tj", "", "shown"),
    ] {
        let content = format!("BT /F 10 Tf 12 TL 50 500 Td {content} ET");
        assert_eq!(parse("a.pdf", pdf(&[(&content, entries)])).text, format!("{expected}\n\x0c"));
    }
}

#[test]
fn pdf_omits_running_headers_page_numbers_and_contents() {
    let bodies = ["Toner . . . . . . . 3", "Paper", "Toner"];
    let pages = bodies.iter().zip(1..).map(|(body, number)| {
        format!("BT /F 10 Tf 50 780 Td (Manual) Tj 0 -300 Td ({body}) Tj 0 -460 Td ({number}) Tj ET")
    });
    let pages: Vec<String> = pages.collect();
    let text = parse("a.pdf", pdf(&Vec::from_iter(pages.iter().map(|page| (&page[..], ""))))).text;
    assert_eq!(Vec::from_iter(text.split('\x0c').map(str::trim)), ["Manual", "Paper", "Toner", ""]);
}

#[test]
fn pdf_keeps_consecutive_numbers_of_invoices() {
    let pages = [4711, 4712, 4713].map(|number| format!("BT /F 10 Tf 50 780 Td (Invoice {number}) Tj ET"));
    let text = parse("a.pdf", pdf(&pages.each_ref().map(|page| (&page[..], "")))).text;
    assert_eq!(text.matches("Invoice").count(), 3);
}

#[test]
fn standard_font_needs_no_widths() {
    let file = pdf(&[("BT /F 10 Tf 50 500 Td (little 12) Tj 31.68 0 Td (50) Tj ET", "")]);
    let file = String::from_utf8(file).unwrap().replace("/Widths", "/Unused");
    assert_eq!(parse("a.pdf", file).text, "little 1250\n\x0c");
}

#[test]
fn pdf_table_is_independent_of_the_order_of_its_cells() {
    let rows =
        ["Item Q1 Q2", "a 11 12", "b 21 22", "c 31 32", "d 41 42"].map(|row| Vec::from_iter(row.split(' ')));
    let horizontal = (0..6).map(|row| format!("40 {} 300 0.5 re f ", 514 - 20 * row));
    let grid = String::from_iter(
        horizontal.chain((0..4).map(|column| format!("{} 414 0.5 100 re f ", 40 + 100 * column))),
    );
    for (rules, step) in [("", 1), ("", 3), (&grid, 1), (&grid, 3), (&grid, 11)] {
        let mut places: Vec<usize> = (0..15).collect();
        places.sort_by_key(|place| place * 2 % step);
        let cells = places.iter().map(|place| (place / 3, place % 3)).map(|(row, column)| {
            format!("BT /F 10 Tf {} {} Td ({}) Tj ET ", 50 + 100 * column, 500 - 20 * row, rows[row][column])
        });
        let text = parse("a.pdf", pdf(&[(&(String::from_iter(cells) + rules), "")])).text;
        assert_eq!(text.trim(), rows.each_ref().map(|row| row.join(" | ")).join("\n"), "{step} {rules}");
    }
}

#[test]
fn last_row_on_another_page_keeps_its_columns() {
    let row = |cells: [&str; 4], y| {
        let cells = cells
            .iter()
            .zip(1..)
            .map(|(text, column)| format!("BT /F 10 Tf {column}00 {y} Td ({text}) Tj ET "));
        String::from_iter(cells)
    };
    let first = row(["Month", "Debit", "Credit", "Balance"], 140) + &row(["May", "120", "", "880"], 120);
    let text = parse("a.pdf", pdf(&[(&first, ""), (&row(["June", "", "45", "925"], 700), "")])).text;
    assert!(text.ends_with("\x0c\n\nMonth | Debit | Credit | Balance\nJune | | 45 | 925\n\x0c"), "{text}");
}

/// Without text beside it, the bar of a fraction looks like the line above a sum.
#[test]
#[should_panic(expected = r#"right: "1/2""#)]
fn known_fault_fraction_alone_in_a_pdf_has_no_slash() {
    let content = "BT /F 10 Tf 50 507 Td (1) Tj 0 -14 Td (2) Tj ET 50 503 5 0.4 re f";
    assert_eq!(parse("a.pdf", pdf(&[(content, "")])).text.trim(), "1/2");
}

#[test]
fn numbers_follow_their_formats() {
    for (number, code, expected) in [
        (3.5, "# ?/?", "3 1/2"),
        (2.675, "0.00", "2.68"),
        (1_234_567.0, "#,##0,\"k\"", "1,235k"),
        (12.5, "General\" kg\"", "12.5 kg"),
        (0.1 + 0.2, "General", "0.3"),
        (1.5, "[h]:mm", "36:00"),
        (46_022.999_997, "yyyy-mm-dd hh:mm:ss", "2026-01-01 00:00:00"),
        (46_022.999_997, "yyyy-mm-dd", "2025-12-31"),
        (46_000.0, "mmm yyyy", "Dec 2025"),
    ] {
        assert_eq!(display_number(number, 164, Some(code), false), expected);
    }
}

#[test]
fn scanned_page_keeps_its_text_layer_or_is_reported() {
    let scan = "q 600 0 0 800 0 0 cm /I Do Q";
    let layer = format!("{scan} BT /F 10 Tf 3 Tr 50 500 Td ({}) Tj ET", "layer ".repeat(15));
    let document = parse("a.pdf", pdf(&[(&layer, ""), (scan, ""), (scan, "")]));
    assert!(document.text.starts_with("layer layer"));
    let reason = if has_ocr() { "the image is damaged" } else { &format!("only an image, {OCR_REMEDY}") };
    assert_eq!(document.warnings, [format!("page 2, 3: {reason}")]);
}

#[test]
fn each_block_of_a_long_table_has_the_headings() {
    let rows: String = (0..200).map(|number| format!("<tr><td>bolt<td>{number}")).collect();
    let text = parse("a.html", format!("<table><tr><th>Item<th>Count{rows}</table>")).text;
    assert!(text.split("\n\n").all(|block| block.starts_with("Item | Count\nbolt") && block.len() < 900));
    assert_eq!(text.matches("bolt").count(), 200);
}

#[test]
fn older_encodings_are_detected() {
    for (encoding, text) in [
        (encoding_rs::GBK, "员工每年有三十天的带薪假期。"),
        (encoding_rs::SHIFT_JIS, "社員には毎年三十日の有給休暇があります。"),
        (encoding_rs::EUC_KR, "직원은 매년 삼십 일의 유급 휴가를 받습니다."),
        (encoding_rs::WINDOWS_1251, "У сотрудников тридцать дней отпуска."),
        (encoding_rs::WINDOWS_1252, "Größe: 20 µg"),
    ] {
        let document = parse("a.txt", encoding.encode(text).0);
        assert_eq!(
            (&document.text[..], document.guessed_encodings),
            (text, [encoding.name().to_owned()].into())
        );
        let page = [b"<meta charset=utf-8>", &encoding.encode(text).0[..]].concat();
        let document = Format::Html.parse(page, Some(encoding)).unwrap();
        assert_eq!((&document.text[..], document.guessed_encodings.len()), (text, 0));
    }
}

#[test]
fn markdown_has_fields_and_keeps_its_line_numbers() {
    let image = format!("![a](data:image/png;base64,{})", "iVB0".repeat(75_000));
    let document =
        parse("a.md", format!("---\ntags: [no, 007]\nfile: b\ntype: c\n---\nLeave\n=====\n{image}\nend"));
    assert_eq!(document.text, "\n\n\n\n\n# Leave\n\n![a](data:image/png;base64,)\nend");
    assert_eq!(json!(document.fields), json!({"tags": ["no", "007"], "type": "markdown"}));
}

#[test]
fn markdown_keeps_what_a_reader_sees() {
    for (text, expected) in [
        ("a <!-- b\nc --> d `<!-- e -->`\n\n    <!-- f -->\n", "a \n d `<!-- e -->`\n\n    <!-- f -->\n"),
        (
            "a <span hidden>*b*</span> c\n\n<div style='display:none'>\n\nd\n\n</div>\n\ne",
            "a  c\n\n\n\n\n\n\n\ne",
        ),
        (
            "[//]: # (a)\n\n> b <!-- c -->\n\nUse <script> and List<T>.",
            "\n\n> b \n\nUse <script> and List<T>.",
        ),
        ("````\n```\n<!-- a -->\nb\n---\n````\n", "````\n```\n<!-- a -->\nb\n---\n````\n"),
        ("---\n\nA rule: no field\nat all\n\n---\n", "---\n\nA rule: no field\nat all\n\n---\n"),
    ] {
        assert_eq!(parse("a.md", text).text, expected);
    }
    assert_eq!(parse("a.md", "---\raccess: secret\r---\ra").fields["access"], "secret");
    let error =
        Format::Markdown.parse("---\naccess: secret\ntitle: Pay: rules\n---\na".into(), None).unwrap_err();
    assert!(error.to_string().starts_with("line 3: the front matter"), "{error}");
}

#[test]
fn slide_is_read_from_the_top_left_without_its_invisible_text() {
    let shape = |x: u32, y: u32, fill: &str, color: &str, text: &str| {
        let [fill, color] = [fill, color].map(|own| match own {
            "" => String::new(),
            _ => format!(r#"<solidFill><srgbClr val="{own}"/></solidFill>"#),
        });
        let frame =
            format!(r#"<xfrm><off x="{x}" y="{y}"/><ext cx="90" cy="40"/></xfrm><prstGeom prst="rect"/>"#);
        format!(
            "<sp><spPr>{frame}{fill}</spPr><txBody><p><r><rPr>{color}</rPr><t>{text}</t></r></p></txBody></sp>"
        )
    };
    let shapes = [
        shape(0, 100, "000080", "FFFFFF", "third"),
        shape(100, 0, "", "", "second"),
        shape(0, 5, "", "", "first"),
        shape(0, 200, "", "FFFFFF", "white"),
        shape(0, 300, "", "", "covered") + &shape(0, 300, "000000", "", ""),
    ];
    let points = |points: &[(u8, &str)]| {
        String::from_iter(
            points.iter().map(|(index, text)| format!(r#"<pt idx="{index}"><v>{text}</v></pt>"#)),
        )
    };
    let levels =
        [points(&[(0, "Q1"), (1, "Q2"), (2, "Q1")]), points(&[(0, "2026"), (2, "2027")])].join("</lvl><lvl>");
    let values = points(&[(0, "1"), (1, "2"), (2, "3")]);
    let file = archive(&[
        ("ppt/presentation.xml", r#"<a xmlns:r="r"><sldIdLst><sldId r:id="1"/></sldIdLst></a>"#),
        ("ppt/_rels/presentation.xml.rels", r#"<a><b Id="1" Type="/slide" Target="slide.xml"/></a>"#),
        ("ppt/_rels/slide.xml.rels", r#"<a><b Id="1" Type="/chart" Target="chart.xml"/></a>"#),
        ("ppt/slide.xml", &format!("<sld><spTree>{}</spTree></sld>", shapes.concat())),
        ("ppt/chart.xml", &format!("<a><ser><cat><lvl>{levels}</lvl></cat><val>{values}</val></ser></a>")),
    ]);
    let expected = "first\n\nsecond\n\nthird\n\n2026 Q1 | 1\n2026 Q2 | 2\n2027 Q1 | 3\n\x0c";
    assert_eq!(parse("a.pptx", file).text, expected);
}

#[test]
fn sheet_has_its_notes_and_no_uncomputed_or_white_value() {
    let cells = r#"<c><v>5</v></c><c><f>SUM(A1)</f><v>0</v></c><c s="1"><v>7</v></c>"#;
    let fonts = r#"<fonts><font/><font><color rgb="FFFFFFFF"/></font></fonts>"#;
    let file = archive(&[
        ("xl/workbook.xml", r#"<a><sheet name="A" id="1"/><calcPr fullCalcOnLoad="1"/></a>"#),
        ("xl/_rels/workbook.xml.rels", r#"<a><b Id="1" Type="/worksheet" Target="sheet.xml"/></a>"#),
        ("xl/_rels/sheet.xml.rels", r#"<a><b Id="1" Type="/comments" Target="notes.xml"/></a>"#),
        ("xl/styles.xml", &format!(r#"<a>{fonts}<cellXfs><xf fontId="0"/><xf fontId="1"/></cellXfs></a>"#)),
        ("xl/sheet.xml", &format!("<a><row>{cells}</row></a>")),
        ("xl/notes.xml", r#"<a><comment ref="A1"><text><t>Net</t></text></comment></a>"#),
    ]);
    assert_eq!(parse("a.xlsx", file).text, "# A\n\nrow 1 | 5 [Note: Net] | =SUM(A1)");
}

#[test]
fn chapter_has_only_its_own_style_sheet() {
    let items = r#"<item id="a" href="a.xhtml"/><item id="b" href="b.xhtml"/><itemref idref="a"/><itemref idref="b"/>"#;
    let file = archive(&[
        ("META-INF/container.xml", r#"<a><rootfile full-path="book.opf"/></a>"#),
        ("book.opf", &format!(r#"<a><item href="a.css" media-type="text/css"/>{items}</a>"#)),
        ("a.css", "h1 { display: none }"),
        ("a.xhtml", r#"<link rel="stylesheet" href="a.css"/><h1>Cover</h1>"#),
        ("b.xhtml", "<h1>One</h1><p><![CDATA[a < b > c]]></p>"),
    ]);
    assert_eq!(parse("a.epub", file).text, "# One\n\na < b > c");
}

#[test]
fn mail_keeps_its_whole_body() {
    let alternatives = "Content-Type: multipart/alternative; boundary=a\n\n--a\n\nPlain\n\
        --a\nContent-Type: text/html\n\n<p> </p>\n--a--\n";
    for (mail, expected) in [
        (
            &b"Subject: a\n\nOne\n\nFrom now on\nNote: two\n>From here"[..],
            "One\n\nFrom now on\nNote: two\nFrom here",
        ),
        (alternatives.as_bytes(), "Plain"),
        (
            b"Content-Type: text/plain; format=flowed; delsp=yes\n\nDeli \nvery is  \nfree\nBye",
            "Delivery is free\nBye",
        ),
        (b"Subject: a\n\nGr\xf6\xdfe f\xfcr B\xe4ren", "Größe für Bären"),
    ] {
        let text = parse("a.mbox", [b"From a@b Sat Jan  2 10:00:00 2027\n", mail].concat()).text;
        assert_eq!(text.split_once("\n\n").unwrap().1, format!("{expected}\n\x0c"));
    }
}

#[test]
fn notebook_has_its_outputs_without_images() {
    let output = json!({"data": {"text/plain": ["2"], "image/png": "iVB0"}});
    let cells = json!([
        {"cell_type": "markdown", "source": ["# Sum"]},
        {"cell_type": "code", "source": "1 + 1", "outputs": [output]},
    ]);
    let text = parse("a.ipynb", json!({"cells": cells}).to_string()).text;
    assert_eq!(text, "# Sum\n\n```\n1 + 1\n```\n\n```\n2\n```");
}

#[test]
fn damaged_attachment_costs_no_other_part_of_a_mailbox() {
    let attachment = |name, content| {
        let headers = format!("Content-Type: application/octet-stream; name={name}");
        format!("--b\n{headers}\nContent-Disposition: attachment\n\n{content}\n")
    };
    let mail = format!(
        "From: a@example.com\nDate: Sat, 2 Jan 2027 10:00:00 +0000\nSubject: Offer\n\
         Content-Type: multipart/mixed; boundary=b\n\n--b\n\nHello\n{}{}--b--\n",
        attachment("a.pdf", "damaged"),
        attachment("b.html", "10<sup>6</sup>"),
    );
    let fields = json!({"author": "a@example.com", "date": "2027-01-02", "type": "eml"});
    assert_eq!(json!(parse("a.eml", mail.clone()).fields), fields);
    let document = parse("a.mbox", format!("From a\nSubject: First\n\nOne\n\nFrom a\n{mail}"));
    let second = document.text.split('\x0c').nth(1).unwrap().trim();
    assert!(second.starts_with("# Offer") && second.ends_with("## Attachment b.html\n\n10^6"), "{second}");
    assert_eq!(document.warnings, ["message 2: attachment a.pdf: the PDF file is damaged"]);
}

#[test]
fn media_in_the_body_of_a_mail_count_as_attachments() {
    let document = parse("a.eml", "Subject:\nContent-Type: video/mp4; name=a.mp4\n\nvideo".to_owned());
    assert!(document.text.starts_with("# (no subject)"), "{}", document.text);
    assert_eq!(document.warnings, ["attachment a.mp4: its type is not supported"]);
}

#[test]
fn mail_loses_no_part_without_a_warning() {
    let part = |kind: &str, text: &str| format!("--m\nContent-Type: text/{kind}\n\n{text}\n");
    let mixed = |parts: String| format!("Content-Type: multipart/mixed; boundary=m\n\n{parts}--m--\n");
    let alternative = mixed(part("html", "One") + &part("plain", "Two") + &part("html", "Three"));
    let mail = format!("Content-Type: multipart/alternative; boundary=a\n\n--a\n{alternative}--a--\n");
    let text = parse("a.eml", mail).text;
    assert!(["One", "Two", "Three"].iter().all(|word| text.contains(word)), "{text}");
    let warnings = parse("a.eml", mixed(part("plain", "a").repeat(10_001))).warnings;
    assert_eq!(warnings, ["the mail has too many parts, so its end may be missing"]);
}

#[test]
fn nested_mails_end_with_a_warning() {
    let mail = "Subject: a\nContent-Type: message/rfc822\n\n".repeat(12) + "Subject: b\n\ntext";
    assert!(parse("a.eml", mail).warnings[0].ends_with("it is within more than 8 mails"));
}

#[test]
fn entities_of_xml_are_not_expanded() {
    let xml = r#"<!DOCTYPE a [<!ENTITY b "text">]><document><p><r><t>&b;</t></r></p></document>"#;
    let error = Format::Docx.parse(archive(&[("word/document.xml", xml)]), None).unwrap_err();
    assert_eq!(error.to_string(), "the DOCX file is damaged or encrypted");
}
