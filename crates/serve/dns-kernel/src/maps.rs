//! Loads the tc program, and opens its maps.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::IpAddr;

use aya::Ebpf;
use aya::maps::{HashMap, MapData, PerCpuArray};
use aya::programs::tc::TcAttachOptions;
use aya::programs::{LinkOrder, SchedClassifier, TcAttachType};
use nix::ifaddrs::getifaddrs;
use nix::libc::{ARPHRD_ETHER, ARPHRD_LOOPBACK};

use crate::StartError;
use crate::layout::{Answers, Listener, Question};

/// The attached program, which is detached when this is dropped, and its maps.
pub(crate) struct Program {
    pub(crate) attached: Ebpf,
    /// The answers that the program sends.
    pub(crate) answers: HashMap<MapData, Question, Answers>,
    /// The number of queries for each question since its count was reset.
    pub(crate) demand: HashMap<MapData, Question, u32>,
    /// The addresses on which the program answers. This is a set: the values are unused.
    pub(crate) listeners: HashMap<MapData, Listener, u32>,
    /// The number of answers sent, by position in [`crate::layout::QUERY_TYPES`].
    pub(crate) answered: PerCpuArray<MapData, u64>,
}

impl Program {
    /// Loads the program and attaches it to `interfaces`.
    pub(crate) fn attach(interfaces: &[String]) -> Result<Self, StartError> {
        let mut program = Self::load().map_err(|error| StartError::Load(describe(&*error)))?;
        // The kernel refuses to attach a program to the same interface twice.
        for name in BTreeSet::from_iter(interfaces) {
            check_interface(name)?;
            // Unlike the older tc filters, a tcx link ends with its process.
            let options = TcAttachOptions::TcxOrder(LinkOrder::last());
            let classifier = classifier(&mut program.attached);
            if let Err(error) = classifier.attach_with_options(name, TcAttachType::Ingress, options)
            {
                let reason = describe(&error);
                return Err(StartError::Attach { interface: name.clone(), reason });
            }
        }
        Ok(program)
    }

    /// Loads the program into the kernel, and opens its maps.
    fn load() -> Result<Self, Box<dyn Error>> {
        let mut ebpf =
            Ebpf::load(aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/answer.o")))?;
        classifier(&mut ebpf).load()?;

        let mut map = |name| ebpf.take_map(name).expect("the program has this map");
        Ok(Self {
            answers: map("answers").try_into()?,
            demand: map("demand").try_into()?,
            listeners: map("listeners").try_into()?,
            answered: map("answered").try_into()?,
            attached: ebpf,
        })
    }
}

/// Checks that the interface `name` exists, and is Ethernet or loopback.
fn check_interface(name: &str) -> Result<(), StartError> {
    // An interface has one entry for each of its addresses.
    let all = getifaddrs().into_iter().flatten();
    let entries: Vec<_> = all.filter(|entry| entry.interface_name == name).collect();
    let hardware_type =
        entries.iter().find_map(|entry| Some(entry.address?.as_link_addr()?.hatype()));

    match hardware_type {
        Some(ARPHRD_ETHER | ARPHRD_LOOPBACK) => Ok(()),
        None if entries.is_empty() => Err(StartError::NoInterface(name.to_owned())),
        // The interface has another type, or no link-layer address at all.
        _ => Err(StartError::InterfaceType(name.to_owned())),
    }
}

fn classifier(ebpf: &mut Ebpf) -> &mut SchedClassifier {
    ebpf.program_mut("answer")
        .and_then(|program| program.try_into().ok())
        .expect("the object has this classifier")
}

/// Returns the root cause of `error`, with the verifier's objection if there is one.
fn describe(mut error: &dyn Error) -> String {
    let text = error.to_string();
    while let Some(source) = error.source() {
        error = source;
    }
    // The outermost error contains the verifier's log. The objection is the last line before the
    // statistics, which start with "verification time".
    match text.split_once("\nverification time").and_then(|(log, _)| log.lines().last()) {
        Some(objection) => format!("{error}: {objection}"),
        None => error.to_string(),
    }
}

/// Returns the IP addresses of all interfaces.
pub(crate) fn host_addresses() -> Vec<IpAddr> {
    let mut ips = Vec::new();
    for address in getifaddrs().into_iter().flatten().filter_map(|interface| interface.address) {
        if let Some(ipv4) = address.as_sockaddr_in() {
            ips.push(IpAddr::from(ipv4.ip()));
        } else if let Some(ipv6) = address.as_sockaddr_in6() {
            ips.push(IpAddr::from(ipv6.ip()));
        }
    }
    ips
}
