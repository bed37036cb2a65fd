//! The serf state that two nodes exchange in a push/pull.

use herald_msgpack::{ReadError, Reader, Writer, read_map};
use herald_types::MemberStatus;

use super::LamportTime;
use super::clock::ClockTimes;
use super::event::RecentEvents;
use super::members::Members;
use super::message::{self, MessageError};

/// One of the peer's recent user events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimedEvent<'a> {
    pub(super) time: LamportTime,
    pub(super) name: &'a str,
    pub(super) payload: &'a [u8],
}

/// A peer's serf state, borrowed from the push/pull.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PushPullState<'a> {
    /// The peer's Lamport clock for joins and leaves. The next two fields are its clocks for user
    /// events and queries. Each holds the time that the peer's next message will carry.
    pub(super) time: LamportTime,
    pub(super) event_time: LamportTime,
    pub(super) query_time: LamportTime,
    /// Each member's name and *status time*, the Lamport time of the latest intent about it.
    pub(super) statuses: Vec<(&'a str, LamportTime)>,
    /// Members that have left.
    pub(super) left: Vec<&'a str>,
    pub(super) events: Vec<TimedEvent<'a>>,
}

impl<'a> PushPullState<'a> {
    /// Decodes a state, including its type byte.
    pub(super) fn decode(bytes: &'a [u8]) -> Result<Self, MessageError> {
        let mut reader = message::body_reader(bytes, message::STATE)?;
        read_map!(reader {
            b"LTime" => time = reader.unsigned()?,
            b"EventLTime" => event_time = reader.unsigned()?,
            b"QueryLTime" => query_time = reader.unsigned()?,
            b"StatusLTimes" => statuses = read_statuses(&mut reader)?,
            b"LeftMembers" => left = reader.list(Reader::string)?,
            b"Events" => events = read_events(&mut reader)?,
        });
        Ok(Self { time, event_time, query_time, statuses, left, events })
    }
}

fn read_statuses<'a>(reader: &mut Reader<'a>) -> Result<Vec<(&'a str, LamportTime)>, ReadError> {
    let mut statuses = Vec::new();
    for _ in 0..reader.map()? {
        let name = reader.string()?;
        let time = reader.unsigned()?;
        statuses.push((name, time));
    }
    Ok(statuses)
}

/// Reads the slots of the peer's event buffer, each a Lamport time with its events.
fn read_events<'a>(reader: &mut Reader<'a>) -> Result<Vec<TimedEvent<'a>>, ReadError> {
    let mut events = Vec::new();
    for _ in 0..reader.array()? {
        read_event_slot(reader, &mut events)?;
    }
    Ok(events)
}

/// Reads one slot and appends its events to `events`. Consul agents send all 512 slots of their
/// event buffer. Most are nil, which decodes as an empty map.
fn read_event_slot<'a>(
    reader: &mut Reader<'a>,
    events: &mut Vec<TimedEvent<'a>>,
) -> Result<(), ReadError> {
    let slot_start = events.len();
    let mut time = 0;
    for _ in 0..reader.map()? {
        match reader.bytes()? {
            b"LTime" => time = reader.unsigned()?,
            b"Events" => {
                for _ in 0..reader.array()? {
                    read_map!(reader {
                        b"Name" => name = reader.string()?,
                        b"Payload" => payload = reader.bytes()?,
                    });
                    // The time is filled in below.
                    events.push(TimedEvent { time: 0, name, payload });
                }
            }
            _ => reader.skip()?,
        }
    }

    // The map's keys come in any order, so the slot's time is known only after the whole map has
    // been read.
    for event in events.iter_mut().skip(slot_start) {
        event.time = time;
    }
    Ok(())
}

/// Appends this node's state.
///
/// Members that are still leaving are omitted. The status time of such a member is the time of its
/// leave, but the member is not among `LeftMembers` yet. A peer would record that time as the time
/// of a join, and then ignore the leave intent as not newer.
pub(super) fn write(
    times: ClockTimes,
    members: &Members,
    events: &RecentEvents,
    out: &mut Vec<u8>,
) {
    let mut writer = message::body_writer(message::STATE, out);
    writer.map(6);
    writer.key("EventLTime").unsigned(times.event);
    write_events(events, writer.key("Events"));
    writer.key("LTime").unsigned(times.member);

    writer.key("LeftMembers").array(members.count(MemberStatus::Left));
    for record in members.iter() {
        if record.status == MemberStatus::Left {
            writer.string(&record.name);
        }
    }

    writer.key("QueryLTime").unsigned(times.query);

    let status_count = members.len() - members.count(MemberStatus::Leaving);
    writer.key("StatusLTimes").map(status_count);
    for record in members.iter() {
        if record.status != MemberStatus::Leaving {
            writer.key(&record.name).unsigned(record.reported_time());
        }
    }
}

/// Writes only the non-empty slots of the event buffer. Peers do not require all 512.
fn write_events(events: &RecentEvents, writer: &mut Writer<'_>) {
    writer.array_or_nil(events.slots().len());
    for (time, slot) in events.slots() {
        writer.map(2);
        writer.key("Events").array(slot.len());
        for event in slot {
            writer.map(2);
            writer.key("Name").string(&event.name);
            writer.key("Payload").bytes_or_nil(&event.payload);
        }
        writer.key("LTime").unsigned(*time);
    }
}
