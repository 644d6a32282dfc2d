//! Unauthenticated attackers open more connections than a node takes, to all its ports, and leave
//! them in every state. The node keeps serving, with the file descriptors that it has and the
//! memory that `docs/reference/limits.md` names.
#![cfg(target_os = "linux")]

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use oncekey_harness::Cluster;
use oncekey_local::binary;
use oncekey_types::NodeId;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpSocket, TcpStream},
};

use crate::support::{device, nodes};

const NODE: NodeId = NodeId(1);
/// File descriptors of the node.
const FILES: usize = 512;
/// Connections that it takes with so many, at all its ports.
const CONNECTIONS: usize = FILES - FILES / 8 - FILES / 16 - 256 + 32 + 32;
/// What a connection costs the process, as the document says.
const CONNECTION_KIB: usize = 128;
/// Connections of the attackers, to each port.
const ATTACKER_CONNECTIONS: u16 = 350;

/// What attackers send before they fall silent.
fn openings() -> Vec<(&'static str, Vec<u8>)> {
    let head = b"POST /v1/reports HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n";
    let body = |length: usize| {
        let rest = format!("content-length: 60000\r\n\r\n{}", " ".repeat(length));
        [head, rest.as_bytes()].concat()
    };
    // A message of 60,000 bytes in records of 16 KiB, which never ends.
    let record = [&[22, 3, 1, 64, 0][..], &[0; 1 << 14]].concat();
    let mut hello = record.repeat(3);
    hello[5..9].copy_from_slice(&[1, 0, 234, 96]);
    vec![
        ("nothing", Vec::new()),
        ("half a header", [&head[..], b"x: ", &[b'a'; 32_000]].concat()),
        ("half a body", body(30_000)),
        ("refused requests, whose responses are not read", body(60_000).repeat(20)),
        ("half a TLS handshake", hello),
    ]
}

/// The program with a limit of file descriptors.
fn limited(dir: &Path) -> Result<PathBuf> {
    let (text, path) = (dir.join("limited.txt"), dir.join("limited"));
    let program = binary::find()?;
    fs::write(
        &text,
        format!("#!/bin/sh\nulimit -n {FILES}\nexec '{}' \"$@\"\n", program.display()),
    )?;
    // Another process writes the executable. If we did, a child that another test forks meanwhile
    // would hold it open for writing, and starting it would fail with "text file busy".
    let installed = Command::new("install").args([&text, &path]).status()?;
    ensure!(installed.success(), "cannot install {}", path.display());
    Ok(path)
}

/// Opens a connection from one of 16 addresses, and sends as much of `opening` as the node takes.
async fn open(number: u16, to: SocketAddr, opening: &[u8]) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    let last = u8::try_from(number % 16)?;
    socket.bind((Ipv4Addr::new(127, 0, 7, last), 0).into())?;
    let mut stream = socket.connect(to).await?;
    let mut rest = opening;
    // The kernel takes a part, and the node may have closed the connection.
    while let Ok(sent @ 1..) = stream.try_write(rest) {
        rest = &rest[sent..];
    }
    let _ = stream.flush().await;
    Ok(stream)
}

fn open_files(process: u32) -> Result<usize> {
    Ok(fs::read_dir(format!("/proc/{process}/fd"))?.count())
}

/// Memory of the process in KiB, without files.
fn memory_kib(process: u32) -> Result<usize> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    Ok(line.context("no RssAnon")?.trim().trim_end_matches(" kB").parse()?)
}

async fn attack(cluster: &Cluster) -> Result<()> {
    let process = cluster.process_id(NODE).context("the node does not run")?;
    let mut bob = device("bob", nodes(cluster, &cluster.endpoints(), "bob")?)?;
    bob.publish(20).await?;
    let before = memory_kib(process)?;
    for (what, opening) in openings() {
        let mut held = Vec::new();
        for number in 0..ATTACKER_CONNECTIONS {
            for address in [cluster.endpoint(NODE), cluster.admin(NODE), cluster.peer(NODE)] {
                let address = address.rsplit('/').next().unwrap_or_default().parse()?;
                held.push(open(number, address, &opening).await?);
            }
        }
        // Over a new connection.
        bob = bob.with_transport(nodes(cluster, &cluster.endpoints(), "bob")?);
        bob.status().await.with_context(|| what)?;
        let grown = memory_kib(process)?.saturating_sub(before);
        ensure!(grown < CONNECTIONS * CONNECTION_KIB, "{what}: the node uses {grown} KiB more");
        let files = open_files(process)?;
        ensure!(files < FILES, "{what}: {files} files are open");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_clients_cannot_use_up_the_descriptors_or_the_memory_of_a_node()
-> Result<()> {
    // This process needs more than the node.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let dir = tempfile::tempdir()?;
    for tls in [false, true] {
        let cluster = oncekey_harness::builder().nodes(1).program(limited(dir.path())?);
        let cluster = cluster.authenticated().set("http.exempt_addresses", Vec::<String>::new());
        let cluster = if tls { cluster.tls() } else { cluster }.start().await?;
        attack(&cluster).await.with_context(|| format!("with TLS: {tls}"))?;
        cluster.finish().await?;
    }
    Ok(())
}
