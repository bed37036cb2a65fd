//! A fake recursor (an upstream DNS resolver) with scripted responses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::SOA;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UdpSocket;

use herald_runtime::stream::IoStream;
use herald_runtime::task::Tasks;

/// The TTL of all scripted records, in seconds.
pub(crate) const DAY: u32 = 86_400;

/// Starts a recursor that answers UDP queries with `respond` until the test ends, and returns its
/// address. A query is dropped if `respond` returns `None`.
pub(crate) async fn scripted(
    respond: impl FnMut(&Message) -> Option<Message> + Send + 'static,
) -> SocketAddr {
    delayed(Duration::ZERO, respond).await
}

/// Like `scripted`, but sends each response after `delay`.
pub(crate) async fn delayed(
    delay: Duration,
    mut respond: impl FnMut(&Message) -> Option<Message> + Send + 'static,
) -> SocketAddr {
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let address = socket.local_addr().unwrap();
    Tasks::new().spawn(async move {
        let mut buffer = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
            let Ok(query) = Message::from_vec(&buffer[..length]) else {
                continue;
            };
            let Some(response) = respond(&query) else {
                continue;
            };

            let socket = Arc::clone(&socket);
            Tasks::new().spawn(async move {
                tokio::time::sleep(delay).await;
                drop(socket.send_to(&response.to_vec().unwrap(), client).await);
            });
        }
    });
    address
}

/// Builds a response without records.
pub(crate) fn empty(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::error_msg(query.id, OpCode::Query, code);
    response.metadata.recursion_available = true;
    response.queries.clone_from(&query.queries);
    response.edns = query.edns.as_ref().map(|_| Edns::new());
    response
}

/// Builds a response with these IPv4 addresses.
pub(crate) fn addresses(query: &Message, addresses: &[&str]) -> Message {
    let mut response = empty(query, ResponseCode::NoError);
    for address in addresses {
        let name = query.queries[0].name.clone();
        let data = RData::A(address.parse().unwrap());
        response.add_answer(Record::from_rdata(name, DAY, data));
    }
    response
}

/// Builds an NXDOMAIN response that may be cached for a day.
pub(crate) fn nxdomain(query: &Message) -> Message {
    let mut response = empty(query, ResponseCode::NXDomain);
    // The last argument is the TTL of negative answers. The other fields do not matter.
    let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, DAY);
    response.add_authority(Record::from_rdata(Name::root(), DAY, RData::SOA(soa)));
    response
}

/// Returns whether the queried name starts with `prefix`.
pub(crate) fn name_starts_with(query: &Message, prefix: &str) -> bool {
    query.queries[0].name.to_ascii().starts_with(prefix)
}

/// Builds a recursive A query for `name`.
pub(crate) fn query(name: &str) -> Message {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.parse().unwrap(), RecordType::A));
    query
}

/// Sends a message over TCP, preceded by its length.
pub(crate) async fn send(stream: &mut impl IoStream, message: &Message) -> io::Result<()> {
    let bytes = message.to_vec().unwrap();
    stream.write_u16(bytes.len().try_into().unwrap()).await?;
    stream.write_all(&bytes).await
}

/// Receives a message over TCP.
pub(crate) async fn receive(stream: &mut impl IoStream) -> io::Result<Message> {
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(Message::from_vec(&bytes).unwrap())
}
