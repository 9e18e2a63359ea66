//! Puts a [`Wire`] between lapin and its socket, after TLS.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use bytes::{Buf, BytesMut};
use futures_io::{AsyncRead, AsyncWrite};
use futures_util::Stream;
use lapin::tcp::{AMQPUriTcpExt, OwnedTLSConfig};
use lapin::uri::AMQPUri;
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};

use crate::wire::{Wait, Wire};

const READ_BYTES: usize = 64 << 10;

pub(crate) async fn connect(
    uri: AMQPUri,
    properties: ConnectionProperties,
    tls: OwnedTLSConfig,
    wire: &Wire,
) -> lapin::Result<Connection> {
    let (plain, shared) = (Runtime::tokio_current(), wire.clone());
    let runtime = Runtime::new(RuntimeParts::new(Tokio::current(), SocketReactor(Tokio::current())));
    let open = async move |uri: AMQPUri, _| {
        let limit = uri.query.connection_timeout();
        let connecting = uri.connect_with_config_async(tls.as_ref(), &plain);
        let timeout = async {
            plain.sleep(limit.unwrap_or(Duration::from_hours(1))).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        let inner = tokio::select! {
            connected = connecting => connected,
            timed_out = timeout => timed_out,
        }?;
        let (input, output) = Default::default();
        Ok(AsyncTcpStream::Plain(Socket {
            inner,
            wire: shared.clone(),
            chunk: vec![0; READ_BYTES],
            input,
            output,
        }))
    };
    let connection = Connection::connector(uri, runtime, open, properties).await?;
    if let frame_max @ 1.. = connection.configuration().frame_max() {
        wire.lock().frame_max = frame_max as usize;
    }
    Ok(connection)
}

/// lapin takes the socket's type from its reactor. It uses only the timers of this one.
#[derive(Clone, Debug)]
struct SocketReactor(Tokio);

impl Reactor for SocketReactor {
    type TcpStream = Socket;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<H>(&self, _: H) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<Socket, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, time: Duration) -> Self::Sleep {
        self.0.sleep(time)
    }

    fn interval(&self, time: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(time)
    }

    fn tcp_connect_addr(&self, _: SocketAddr) -> impl Future<Output = io::Result<Socket>> + Send + 'static {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

struct Socket {
    inner: AsyncTcpStream<<Tokio as Reactor>::TcpStream>,
    wire: Wire,
    chunk: Vec<u8>,
    input: BytesMut,
    output: BytesMut,
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let Self { inner, wire, chunk, input, output } = self.get_mut();
        while output.is_empty() {
            let wait = wire.lock().pass(input, output, cx.waker());
            match wait {
                _ if !output.is_empty() => break,
                Wait::Worker => return Poll::Pending,
                Wait::Socket => match ready!(Pin::new(&mut *inner).poll_read(cx, chunk))? {
                    0 => return Poll::Ready(Ok(0)),
                    read => input.extend_from_slice(&chunk[..read]),
                },
            }
        }
        let length = output.len().min(buffer.len());
        output.copy_to_slice(&mut buffer[..length]);
        Poll::Ready(Ok(length))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.wire.lock().written();
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.wire.lock().written();
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}
