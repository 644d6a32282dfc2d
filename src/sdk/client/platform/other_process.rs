//! A second process for tests of locks.

use std::{
    io::{BufRead as _, BufReader, Lines, Write as _},
    path::Path,
    process::{Child, ChildStderr, Command, Stdio},
};

/// The current test in another process, which runs a check on each folder that it is sent.
pub(crate) struct OtherProcess {
    child: Child,
    results: Lines<BufReader<ChildStderr>>,
}

impl OtherProcess {
    const VARIABLE: &str = "ONCEKEY_TEST_OTHER_PROCESS";

    pub(crate) fn start() -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--nocapture", std::thread::current().name().unwrap()])
            .env(Self::VARIABLE, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let results = BufReader::new(child.stderr.take().unwrap()).lines();
        Self { child, results }
    }

    /// In the child process, answers each folder that the parent sends, and then exits. In the
    /// parent, returns at once.
    pub(crate) fn serve_if_asked<T: std::fmt::Debug>(answer: impl Fn(&Path) -> T) {
        if std::env::var_os(Self::VARIABLE).is_none() {
            return;
        }
        for folder in std::io::stdin().lines() {
            eprintln!("{:?}", answer(Path::new(&folder.unwrap())));
        }
        std::process::exit(0);
    }

    pub(crate) fn ask(&mut self, folder: &Path) {
        writeln!(self.child.stdin.as_ref().unwrap(), "{}", folder.display()).unwrap();
    }

    pub(crate) fn result(&mut self) -> String {
        self.results.next().unwrap().unwrap()
    }
}

impl Drop for OtherProcess {
    fn drop(&mut self) {
        // `wait` closes the child's standard input, which makes the child exit.
        self.child.wait().unwrap();
    }
}
