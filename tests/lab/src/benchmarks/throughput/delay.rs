//! A TCP proxy that delays each request. It uses threads, because tokio's timers round up to whole milliseconds.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use sqlx::ConnectOptions as _;
use sqlx::postgres::PgConnectOptions;

/// Returns the server's URL, over a link that adds this many milliseconds to each request.
pub fn database_url(server: PgConnectOptions, link_ms: u64) -> io::Result<String> {
    let server = if link_ms > 0 { through_proxy(server, Duration::from_millis(link_ms))? } else { server };
    Ok(server.to_url_lossy().to_string())
}

/// Starts a proxy that lives as long as the process, and returns the options that connect through it.
fn through_proxy(server: PgConnectOptions, delay: Duration) -> io::Result<PgConnectOptions> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let (port, target) = (listener.local_addr()?.port(), (server.get_host().to_owned(), server.get_port()));
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (client, server) = (listener.accept()?.0, TcpStream::connect(&target)?);
            for (from, to, delay) in
                [(client.try_clone()?, server.try_clone()?, delay), (server, client, Duration::ZERO)]
            {
                thread::spawn(move || forward(from, to, delay));
            }
        }
    });
    Ok(server.host("127.0.0.1").port(port))
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 1 << 20];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        thread::sleep(delay);
        to.write_all(&buffer[..length])?;
    }
    to.shutdown(Shutdown::Both)
}
