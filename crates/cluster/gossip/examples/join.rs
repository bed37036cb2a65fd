//! Joins a serf pool and prints its members whenever they change. Ctrl-C leaves the pool.
//!
//! ```text
//! serf agent -node a -bind 127.0.0.1:7946 &
//! cargo run -p herald-gossip --example join -- b 127.0.0.1:7947 127.0.0.1:7946
//! ```

#![expect(clippy::print_stdout, reason = "this is the program's output")]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use herald_gossip::admission::AdmitAll;
use herald_gossip::pool::{GossipPoolConfig, Pool, format_join_failures};
use herald_gossip::{Metrics, Tasks};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, bind, peers @ ..] = &arguments[..] else {
        return Err("usage: join NAME BIND [PEER...]".into());
    };

    let tasks = Tasks::new();
    let config = GossipPoolConfig::lan(name, bind.parse()?);
    let pool = Pool::start(config, Arc::new(AdmitAll), &Metrics::new(), &tasks)?;
    // Skip the user events from before the join.
    let ignore_old = true;
    let outcome = pool.join(peers, ignore_old).await;
    if outcome.reached == 0 && !peers.is_empty() {
        return Err(format_join_failures(&outcome.failed).into());
    }

    let mut changes = pool.members_changed();
    loop {
        for member in pool.members().iter() {
            println!("{} {}:{} {:?}", member.name, member.address, member.port, member.status);
        }
        println!();
        tokio::select! {
            result = changes.changed() => result?,
            _ = tokio::signal::ctrl_c() => break,
        }
    }

    // Leave gracefully, or the other members would report this node as failed.
    pool.leave().await?;
    tasks.stop(Duration::from_secs(1)).await;
    Ok(())
}
