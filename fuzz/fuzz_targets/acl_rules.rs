//! Fuzzes the rules of a policy: their parser, their printer and the suggestions of a dry run.

#![no_main]

use herald_acl::object::{Policy, Token};
use herald_acl::rule::Rule;
use herald_acl::{Access, AccessControl, suggest_rules};
use herald_config::RULE_PARSER;

libfuzzer_sys::fuzz_target!(|text: &str| {
    let Ok(parsed) = RULE_PARSER.parse(text) else {
        return;
    };
    let mut rules = parsed.rules;
    assert_eq!(RULE_PARSER.parse(&print(&rules)).unwrap().rules, rules);

    // Treat the rules that allow something as the permissions that a token needs. The policy
    // suggested for them must grant each one.
    rules.retain(|rule| rule.access != Access::Deny);
    let policy = Policy { rules: Some(print(&suggest_rules(&rules))), ..Policy::default() };
    let mut access = AccessControl::default();
    access.rule_parser = RULE_PARSER;
    let permissions = access.compile(&Token::default(), &[], &[policy]).unwrap();
    for rule in &rules {
        assert!(permissions.grants(rule.permission()), "{rule}");
    }
});

fn print(rules: &[Rule]) -> String {
    rules.iter().map(|rule| format!("{rule}\n")).collect()
}
