//! Finds the process that has opened a connection on this machine.
//!
//! All nodes connect from 127.0.0.1, and with TLS their bytes do not say who they are. But the system shows a
//! user which sockets the user's own processes hold: Linux in `/proc`, and macOS through its program `lsof`.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};

/// The table of TCP sockets over IPv4.
const SOCKETS: &str = "/proc/net/tcp";
/// The state of a socket that is connected, as the table writes it.
const ESTABLISHED: &str = "01";
/// The kernel writes the table in parts, and may skip a socket when others close meanwhile.
const READS_MAX: usize = 3;

/// Fails on a machine where [`find`] would never find anything.
pub(super) fn check() -> Result<()> {
    ensure!(
        Path::new(SOCKETS).exists() || Command::new("lsof").arg("-v").output().is_ok(),
        "regions on one machine need {SOCKETS} or the program lsof, to see which node has opened a \
         connection; install lsof"
    );
    Ok(())
}

/// Which of `processes` has connected from the port `from` to the port `to`.
pub(super) fn find(from: u16, to: u16, processes: &[u32]) -> Option<u32> {
    match Path::new(SOCKETS).exists() {
        true => find_in_proc(from, to, processes),
        false => find_with_lsof(from, to, processes),
    }
}

fn find_with_lsof(from: u16, to: u16, processes: &[u32]) -> Option<u32> {
    let processes: Vec<_> = processes.iter().map(u32::to_string).collect();
    let mut lsof = Command::new("lsof");
    lsof.args(["-nP", "-Fpn", "-a", &format!("-iTCP:{from}"), "-p", &processes.join(",")]);
    // The exit code does not matter: it is 1 whenever one of the processes has ended or has no such socket.
    let output = String::from_utf8(lsof.output().ok()?.stdout).ok()?;
    // A line `p` with a process comes before the lines `n` with its sockets.
    let (before, _) = output.split_once(&format!(":{from}->127.0.0.1:{to}\n"))?;
    before.lines().rev().find_map(|line| line.strip_prefix('p'))?.parse().ok()
}

fn find_in_proc(from: u16, to: u16, processes: &[u32]) -> Option<u32> {
    let socket = (0..READS_MAX).find_map(|_| socket(from, to))?;
    processes.iter().copied().find(|process| {
        let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
        files.filter_map(|file| fs::read_link(file.path()).ok()).any(|file| file == socket)
    })
}

/// The name that the socket has among the open files of its process.
fn socket(from: u16, to: u16) -> Option<PathBuf> {
    let (from, to) = (format!(":{from:04X}"), format!(":{to:04X}"));
    BufReader::new(File::open(SOCKETS).ok()?).lines().map_while(Result::ok).find_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, local, remote, state, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        (local.ends_with(&from) && remote.ends_with(&to) && state == ESTABLISHED)
            .then(|| format!("socket:[{inode}]").into())
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    #[ignore = "needs lsof"]
    fn lsof_finds_the_process_that_has_dialled_and_no_other() {
        Command::new("lsof").arg("-v").output().expect("no lsof; run `cargo xtask setup`");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (from, to) = (stream.local_addr().unwrap().port(), stream.peer_addr().unwrap().port());
        let (me, parent) = (std::process::id(), std::os::unix::process::parent_id());
        assert_eq!(find_with_lsof(from, to, &[parent, me]), Some(me));
        assert_eq!(find_with_lsof(from, to, &[parent]), None);
    }
}
