//! Loopback addresses private to a test, so that its agents can listen on the default ports.

use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::Mutex;

/// Returns the address whose last byte is `host` in a /24 of 127.0.0.0/8 that no other running test
/// uses.
///
/// The /24 belongs to the calling thread, so call this from the test's body, not from a task.
pub(crate) fn loopback(host: u8) -> Ipv4Addr {
    thread_local! {
        static SUBNET: [u8; 2] = next_subnet();
    }
    SUBNET.with(|&[second, third]| Ipv4Addr::new(127, second, third, host))
}

/// Returns the second and third byte of the addresses in an unused /24.
fn next_subnet() -> [u8; 2] {
    static FREE: Mutex<Vec<[u8; 2]>> = Mutex::new(Vec::new());
    let mut free = FREE.lock().unwrap();
    if free.is_empty() {
        let second_byte = reserve_block();
        free.extend((1..=254).map(|third| [second_byte, third]));
    }
    free.pop().unwrap()
}

/// Reserves a /16 in 127.0.0.0/8 so that other test processes do not use it, and returns the second
/// byte of its addresses. The reservation is an abstract Unix socket named after the /16, which
/// only one process can bind.
fn reserve_block() -> u8 {
    loop {
        // Choose at random, because agents left over from a killed test run may still be bound to
        // that run's addresses.
        let second_byte = rand::random_range(16..216);
        let name =
            SocketAddr::from_abstract_name(format!("herald-test-127.{second_byte}")).unwrap();
        match UnixListener::bind_addr(&name) {
            Ok(lock) => {
                // The kernel releases the name when this process exits.
                std::mem::forget(lock);
                return second_byte;
            }
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
        }
    }
}
