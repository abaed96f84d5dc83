//! Writes equations in one line, such as `3 1/2`, `x^2` and `√2`. It reads MathML and Office Math (ECMA-376).

use roxmltree::Node;

use super::archive::Element as _;
use super::markdown_writer::grouped;
use super::symbols::in_font;

pub fn to_text(node: Node) -> String {
    let parts: Vec<String> = node.children().filter(Node::is_element).map(to_text).collect();
    let nth = |index: usize| parts.get(index).map_or("", String::as_str);
    // Office Math names the arguments that MathML orders.
    let named = |name: &str| {
        let mut children = node.children().filter(Node::is_element);
        children.position(|child| child.name() == name).map_or("", nth)
    };
    let properties = node.first_element_child().unwrap_or(node);
    let arguments =
        || node.children().filter(Node::is_element).zip(&parts).filter(|(child, _)| child.name() == "e");
    let joined = |separator| arguments().map(|(_, text)| text.as_str()).collect::<Vec<_>>().join(separator);
    match node.name() {
        "t" | "mi" | "mn" | "mo" | "mtext" | "ms" => node
            .text()
            .unwrap_or_default()
            .replace(|invisible| matches!(invisible, '\u{2061}'..='\u{2064}'), " "),
        "sym" => symbol(node),
        "annotation" | "annotation-xml" | "mphantom" | "del" => String::new(),
        "mfrac" => fraction(nth(0), nth(1)),
        "f" => fraction(named("num"), named("den")),
        "msqrt" => root("", &parts.concat()),
        "mroot" => root(nth(1), nth(0)),
        "rad" => root(named("deg"), named("e")),
        "msup" | "mover" => scripts(nth(0), "", nth(1)),
        "msub" | "munder" | "msubsup" | "munderover" => scripts(nth(0), nth(1), nth(2)),
        "sSup" | "sSub" | "sSubSup" => scripts(named("e"), named("sub"), named("sup")),
        "sPre" => scripts("", named("sub"), named("sup")) + named("e"),
        "limLow" => scripts(named("e"), named("lim"), ""),
        "limUpp" => scripts(named("e"), "", named("lim")),
        "nary" => scripts(properties.value("chr").unwrap_or("∫"), named("sub"), named("sup")) + named("e"),
        "acc" => named("e").to_owned() + properties.value("chr").unwrap_or("\u{302}"),
        "func" => format!("{} {}", named("fName"), named("e")),
        "d" => {
            let [open, separator, close] = [("begChr", "("), ("sepChr", "|"), ("endChr", ")")]
                .map(|(name, default)| properties.value(name).unwrap_or(default));
            format!("{open}{}{close}", joined(separator))
        }
        "mfenced" => {
            format!(
                "{}{}{}",
                node.get("open").unwrap_or("("),
                parts.join(", "),
                node.get("close").unwrap_or(")")
            )
        }
        "mr" => joined(", ") + "; ",
        "eqArr" => joined("; "),
        "mtr" => parts.join(", "),
        "mtable" | "oMathPara" => parts.join("; ").trim_start_matches("; ").to_owned(),
        _ => parts.concat(),
    }
}

/// Returns the character of the element `sym` of Word.
pub fn symbol(node: Node) -> String {
    let code = node.get("char").and_then(|code| u32::from_str_radix(code, 16).ok()).unwrap_or(0);
    let character = char::from_u32(if code < 0x100 { code | 0xf000 } else { code }).unwrap_or_default();
    in_font(node.get("font").unwrap_or_default(), &character.to_string())
        .replace(|private| matches!(private, '\u{f000}'..='\u{f0ff}'), "\u{fffd}")
}

// The spaces separate these from adjacent digits.

fn fraction(numerator: &str, denominator: &str) -> String {
    format!(" {}/{} ", grouped(numerator), grouped(denominator))
}

fn root(degree: &str, radicand: &str) -> String {
    let degree = if degree.is_empty() { String::new() } else { format!(" root({degree})") };
    format!("{degree}√{} ", grouped(radicand))
}

fn scripts(base: &str, lowered: &str, raised: &str) -> String {
    // Without parentheses, the exponent of a fraction would belong to its denominator.
    let mut text = if base.contains('/') { grouped(base) } else { base.trim_end().to_owned() };
    for (sign, script) in [("_", lowered), ("^", raised)].into_iter().filter(|(_, script)| !script.is_empty())
    {
        text.extend([sign, &grouped(script)]);
    }
    text + " "
}
