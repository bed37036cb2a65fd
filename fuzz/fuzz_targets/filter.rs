//! Fuzzes `?filter=` expressions by parsing and evaluating the input for each kind of row. A row is
//! one item of an API response, such as a node or a check.

#![no_main]

use herald_api::filter::{
    CatalogRow, Filter, HealthRow, MAX_NESTING, NodeRow, Row, ServiceRow, check_row,
};

libfuzzer_sys::fuzz_target!(|text: &str| {
    let state = herald_fuzz::CATALOG.state();
    let datacenter = &"dc1".parse().unwrap();
    let entry = state.catalog.node(&"n1".parse().unwrap()).unwrap();
    let instance = entry.instances().next().unwrap();
    let service = ServiceRow(&instance.service);
    let node = NodeRow { node: &entry.node, datacenter };
    let health = HealthRow { node: entry, instance, datacenter };
    let check = check_row(entry, &instance.checks[0].check, Some(instance));
    evaluate(text, &node);
    evaluate(text, &service);
    evaluate(text, &CatalogRow { node, service });
    evaluate(text, &health);
    evaluate(text, &check);
});

/// Evaluates `text` on `row` if it parses, and checks that its negation gives the opposite result.
fn evaluate<R: Row>(text: &str, row: &R) {
    let Ok(filter) = Filter::parse(text, R::KIND) else {
        return;
    };
    let matches = filter.matches(row);
    // Wrapping the filter in `not (…)` adds two levels of nesting. Skip filters for which that
    // could exceed the limit.
    if text.matches('(').count() + text.matches("not").count() + 2 < MAX_NESTING {
        let negation = Filter::parse(&format!("not ({text})"), R::KIND).unwrap();
        assert_ne!(negation.matches(row), matches);
    }
}
