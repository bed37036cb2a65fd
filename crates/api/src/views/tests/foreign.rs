//! Tests of what remote datacenter views add: watched names and a memory limit.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_watched_name_is_known_to_be_missing_without_further_reads() {
    let world = World::new(Config::foreign());
    world.servers.set("other", Some(80));
    let is_absent = || world.views.absent().holds(&service("web"));
    assert_eq!(
        world.views.watch(service("web")).await,
        Ok(Presence::Missing)
    );
    pass(30 * SECOND).await;
    assert_eq!(world.want("web").await, Ok(Presence::Missing));
    assert!(is_absent());
    for port in [Some(80), None, Some(81)] {
        world.servers.set("web", port);
        pass(SECOND).await;
        assert_eq!((world.port("web"), is_absent()), (port, port.is_none()));
    }
    assert_eq!(world.reads(), 1);
    world.servers.set("web", None);
    pass(700 * SECOND).await;
    assert_eq!(
        (world.views.count(), is_absent()),
        (1, false),
        "evicted when unused"
    );
}

#[tokio::test(start_paused = true)]
async fn the_oldest_views_go_when_all_take_too_much_memory() {
    let names = ["a", "b", "c", "d"];
    let measured = World::new(Config::foreign());
    for name in &names[..2] {
        measured.servers.set(name, Some(80));
        measured.want(name).await.unwrap();
    }
    let world = World::new(Config {
        octets_max: measured.reader.catalog().octets(),
        ..Config::foreign()
    });
    for name in names {
        world.servers.set(name, Some(80));
        assert_eq!(world.want(name).await, Ok(Presence::Present));
    }
    assert_eq!(
        names.map(|name| world.port(name)),
        [None, None, Some(80), Some(80)]
    );
}
