//! HAProxy as a load balancer that passes TCP on, names clients with the PROXY protocol, and has
//! only TLS 1.2.

use std::{fs, net::Ipv4Addr, process::Command};

use anyhow::{Context, Result, ensure};
use oncekey_harness::{Builder, Cluster};
use oncekey_local::{
    Process,
    ports::Port,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpSocket,
};

use crate::support::{LIMIT, expect_log_line, installed};

const NODE: NodeId = NodeId(1);

/// One node, which allows each address one request in a second, and trusts a proxy on this machine.
fn node() -> Builder {
    oncekey_harness::builder()
        .nodes(1)
        .tls()
        .set("http.trusted_proxies", vec!["127.0.0.1"])
        .set("http.exempt_addresses", Vec::<String>::new())
        .set("http.address_units_per_s", 1)
}

struct LoadBalancer {
    port: Port,
    _process: Process,
}

impl LoadBalancer {
    /// `options` are those of the line `server`. Health checks use them, too.
    fn start(cluster: &Cluster, options: &str) -> Result<Self> {
        let (port, dir) = (Port::any()?, cluster.dir());
        let (front, node) = (port.address(), cluster.endpoint(NODE).replace("https://", ""));
        let ca = cluster.certs().context("no certificates")?.ca();
        let configuration = format!(
            "listen oncekey
                mode tcp
                bind {front}
                timeout connect 30s
                timeout client 30s
                timeout server 30s
                option httpchk GET /healthz
                server node {node} check ssl force-tlsv12 verify required ca-file {} {options}\n",
            ca.display()
        );
        fs::write(dir.join("haproxy.cfg"), configuration)?;
        let mut command = Command::new(installed("haproxy")?);
        command.arg("-db").arg("-f").arg(dir.join("haproxy.cfg"));
        Ok(Self { port, _process: Process::spawn(command, &dir.join("haproxy.log"))? })
    }

    /// The response to a request from 127.0.7.`client`, which claims to come from
    /// 192.0.2.`claimed`.
    async fn ask(&self, client: u8, claimed: u8) -> Result<String> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 0, 7, client), 0).into())?;
        let mut stream = socket.connect(self.port.address()).await?;
        let request = format!(
            "GET /v1/users/bob HTTP/1.1\r\nhost: x\r\nx-forwarded-for: 192.0.2.{claimed}\r\nconnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }

    /// Spends nearly all 2,000 units of the burst of 127.0.7.`client`. Each KiB costs one.
    async fn spend_burst(&self, client: u8) -> Result<()> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 0, 7, client), 0).into())?;
        let (mut reader, mut writer) = socket.connect(self.port.address()).await?.into_split();

        let body = " ".repeat(498 * 1024);
        let upload = format!(
            "POST /v1/users/bob/devices/1/keys HTTP/1.1\r\nhost: x\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let requests = upload.repeat(4) + "GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
        let mut replies = Vec::new();
        tokio::try_join!(writer.write_all(requests.as_bytes()), reader.read_to_end(&mut replies))?;
        Ok(())
    }

    /// Waits until `client` gets the problem `code`, with another claimed address in each request.
    async fn until(&self, client: u8, code: &str) -> Result<()> {
        let mut claimed = (0..=u8::MAX).cycle();
        wait::until(LIMIT, code, async || {
            let response = self.ask(client, claimed.next().unwrap_or_default()).await;
            let response = response.unwrap_or_else(|error| error.to_string());
            Ok(Seen::when(response.contains(code), || response))
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy"]
async fn behind_a_load_balancer_with_tls_12_and_the_proxy_protocol_each_client_has_its_own_limit()
-> Result<()> {
    let cluster =
        node().set("tls.min_version", "1.2").set("http.forwarded_header", "proxy-protocol");
    let cluster = cluster.start().await?;
    for (first, version) in
        [(10, "send-proxy"), (20, "send-proxy-v2 proxy-v2-options crc32c,unique-id")]
    {
        let balancer = LoadBalancer::start(&cluster, version)?;
        balancer.until(first, "unknown_user").await?;
        balancer.spend_burst(first).await?;
        balancer.until(first, "too_many_requests").await?;
        for other in first + 1..first + 5 {
            let response = balancer.ask(other, 0).await?;
            ensure!(response.contains("unknown_user"), "{version}: {response}");
        }
    }
    let log = fs::read_to_string(cluster.log(NODE))?;
    ensure!(!log.contains("a connection is refused"), "{log}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy"]
async fn the_log_names_the_setting_that_does_not_fit_the_load_balancer() -> Result<()> {
    for (header, options, advice) in [
        ("proxy-protocol", "send-proxy-v2", "set tls.min_version = \"1.2\""),
        ("proxy-protocol", "", "without a header of the PROXY protocol"),
        ("x-forwarded-for", "send-proxy", "set http.forwarded_header = \"proxy-protocol\""),
    ] {
        let cluster = node().set("http.forwarded_header", header).start().await?;
        let _balancer = LoadBalancer::start(&cluster, options)?;
        wait::until(LIMIT, advice, async || Ok(expect_log_line(&cluster, NODE, advice).into()))
            .await?;
        cluster.finish().await?;
    }
    Ok(())
}
