//! A proxy that shards keys across several servers and speaks RESP3, as Envoy does.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use crate::launch::Port;
use crate::proxy::resp::Frames;
use crate::proxy::{RequestFilter, runtime};
use crate::slots::slot_of;
use crate::url::NO_GRACE;

/// Routes each command by the hash tag of its first key. Refuses commands that request pushes or
/// ask about a server. Stops on drop.
#[derive(Debug)]
pub struct ShardingProxy {
    port: u16,
    task: JoinHandle<()>,
}

impl ShardingProxy {
    /// Starts a proxy for the servers on these loopback ports.
    pub fn in_front_of(servers: &[u16]) -> Self {
        Self::with_filter(servers, |_| None)
    }

    /// Like [`in_front_of`](Self::in_front_of), but also refuses the requests that `filter`
    /// rejects.
    pub fn with_filter(servers: &[u16], filter: RequestFilter) -> Self {
        let listener = Port::listen();
        listener
            .set_nonblocking(true)
            .expect("making the listener non-blocking should succeed");
        let port = listener
            .local_addr()
            .expect("the listener should have a local address")
            .port();
        let servers = servers.to_vec();
        let task = runtime().spawn(async move {
            let listener = TcpListener::from_std(listener)
                .expect("registering the listener with the runtime should succeed");
            let mut clients = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                clients.spawn(serve(client, servers.clone(), filter));
            }
        });
        Self { port, task }
    }

    /// Returns the loopback port that the proxy listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the proxy's URL.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/{NO_GRACE}", self.port)
    }
}

impl Drop for ShardingProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Forwards one client's requests, one at a time.
async fn serve(mut client: TcpStream, ports: Vec<u16>, filter: RequestFilter) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut servers = Vec::new();
    for port in ports {
        servers.push(TcpStream::connect(("127.0.0.1", port)).await?);
    }
    let mut requests = Frames::default();
    loop {
        for request in read(&mut client, &mut requests).await? {
            let parsed = redis::parse_redis_value(&request).map_err(io::Error::other)?;
            let words: Vec<String> = redis::from_redis_value(parsed).map_err(io::Error::other)?;
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            if let Some(error) = filter(&words) {
                client.write_all(format!("-{error}\r\n").as_bytes()).await?;
                continue;
            }
            let mut reply = b"-ERR unsupported command\r\n".to_vec();
            for index in route(&words, servers.len()) {
                let server = &mut servers[index];
                server.write_all(&request).await?;
                reply = read(server, &mut Frames::default()).await?.concat();
            }
            client.write_all(&reply).await?;
        }
    }
}

/// Returns which of the `count` servers receive a command.
fn route(words: &[&str], count: usize) -> Vec<usize> {
    let of_key = |key: &str| vec![usize::from(slot_of(key)) % count];
    match *words {
        ["HELLO" | "PING", ..] => (0..count).collect(),
        ["CLIENT" | "INFO" | "SUBSCRIBE", ..] | ["EVAL" | "EVALSHA", _, "0", ..] => Vec::new(),
        ["EVAL" | "EVALSHA", _, _, key, ..] | [_, key, ..] => of_key(key),
        _ => Vec::new(),
    }
}

/// Reads until at least one value is complete.
async fn read(stream: &mut TcpStream, frames: &mut Frames) -> io::Result<Vec<Vec<u8>>> {
    let mut bytes = vec![0; 16 * 1024];
    loop {
        let length = stream.read(&mut bytes).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let values = frames.push(&bytes[..length]);
        if !values.is_empty() {
            return Ok(values);
        }
    }
}
