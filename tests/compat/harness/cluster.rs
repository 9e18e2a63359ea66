//! Asks Kafka for its cluster id without the code under test, which derives the outbox's route from that id.

use bytes::{Buf, Bytes};
use handstamp_tests::kafka_brokers;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// `Metadata` version 4: size, API key, version, correlation id, empty client id, no topics, no topic creation.
const METADATA_REQUEST: &[u8] = b"\0\0\0\x0f\0\x03\0\x04\0\0\0\0\0\0\0\0\0\0\0";

pub async fn cluster_id() -> String {
    let brokers = kafka_brokers();
    let broker = brokers.split(',').next().expect("a broker");
    let mut stream = TcpStream::connect(broker).await.expect("connect to Kafka");
    stream.write_all(METADATA_REQUEST).await.expect("send the request");
    let mut response = vec![0; stream.read_u32().await.expect("read the size") as usize];
    stream.read_exact(&mut response).await.expect("read the response");

    // Skip the correlation id and the throttle time, then each broker's id, host, port and rack.
    let mut response = Bytes::from(response);
    response.advance(8);
    for _ in 0..response.get_u32() {
        for _ in 0..2 {
            response.advance(4);
            take_string(&mut response);
        }
    }
    take_string(&mut response)
}

/// A negative length stands for null.
fn take_string(response: &mut Bytes) -> String {
    let length = response.get_i16().try_into().unwrap_or(0);
    String::from_utf8_lossy(&response.split_to(length)).into_owned()
}
