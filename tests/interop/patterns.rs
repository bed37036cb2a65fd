//! Compares herald's regular expressions with Go's `regexp` on generated expressions.

use std::process::Command;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use herald_testkit::Directory;
use herald_types::Pattern;

/// The whitespace-separated tokens from which expressions are generated.
const TOKENS: &str = r"a a b b k A é - - . . _ 0 1 , : & && ~~ < ^ $ | | * + ? *? ?? { } {2} {0} {1,} {0,2} {,2} {01}
    {2,1} {1001} ( ( ) ) ) (a) (a|ab) (b*) (?: (?i) (?i: (?s) (?m) (?U) (?-i) (?i-s: (?-) (?x) (?P<n> [ [ [^ ] ] ]
    [a-c] [^a] [\w-.] [a-\d] [:alpha:] [:^upper:] [:space:] [:punct:] [:nope:] [: \w \W \d \D \s \S \b \B \A \z \Z
    \pL \PL \p{Lu} \p{^Ll} \P{^Greek} \p{Any} \p{Nope} \p \Q \E \. \- \_ \< \\ \n \v \e \0 \12 \141 \1 \8 \x61 \x6
    \x{e9} \x{} \x{d800} \x{110000} \";

/// The texts against which each expression is matched.
const TEXTS: [&str; 16] = [
    "",
    "a",
    "b",
    "ab",
    "aab",
    "abab",
    "A",
    "BA",
    "a-b.c_0",
    "a\nb\n",
    // A space and a vertical tab.
    " \u{b}",
    "éaÉ",
    // A Greek letter and an Arabic digit.
    "α٣",
    // The Kelvin sign, which matches `k` if letter case is ignored.
    "\u{212a}",
    "[a&:]",
    "{1,2}<~\\",
];

/// The number of expressions to compare.
const EXPRESSION_COUNT: usize = 5_000;

/// Generates expressions of one to six [`TOKENS`].
fn generate_expressions(seed: u64) -> Vec<String> {
    let mut random = SmallRng::seed_from_u64(seed);
    let tokens: Vec<_> = TOKENS.split_whitespace().collect();
    let mut expressions = Vec::new();
    for _ in 0..EXPRESSION_COUNT {
        let length = random.random_range(1..=6);
        let expression: String =
            (0..length).map(|_| *tokens.choose(&mut random).unwrap()).collect();
        expressions.push(expression);
    }
    expressions
}

/// Matches each expression against the [`TEXTS`] with Go. The result for an expression is `None` if
/// Go rejects it, and otherwise the capture groups for each text.
fn match_in_go(expressions: &[String]) -> Vec<Option<Vec<Vec<String>>>> {
    let directory = Directory::new();
    let input = json!({"Expressions": expressions, "Texts": TEXTS});
    let go = std::env::var("GO").unwrap_or_else(|_| "/usr/lib/go-1.19/bin/go".to_owned());
    let output = Command::new(go)
        .args(["run", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/peers/regexp.go")])
        .arg(directory.write("input.json", &input.to_string()))
        .output()
        .expect("Go is installed");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Set the environment variable `GO` to the path of another `go` binary to compare with that
/// release. Set `SEED` to generate different expressions.
#[test]
#[ignore = "needs Go"]
fn generated_expressions_behave_as_in_go() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let expressions = generate_expressions(seed);

    let go_results = match_in_go(&expressions);
    let valid_count = go_results.iter().filter(|result| result.is_some()).count();
    assert!(valid_count > expressions.len() / 4, "too few of the generated expressions are valid");

    let mut differences = Vec::new();
    for (expression, go_groups) in expressions.iter().zip(go_results) {
        let herald_groups =
            Pattern::new(expression).ok().map(|pattern| TEXTS.map(|text| pattern.groups(text)));
        if json!(herald_groups) != json!(go_groups) {
            differences.push(format!(
                "{expression}\n  herald: {herald_groups:?}\n  Go:     {go_groups:?}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
