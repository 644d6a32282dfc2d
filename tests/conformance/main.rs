//! `oncekey-conformance`: compares other implementations of the handshake with ours.
//!
//! One JSON object per line in, one per line out; byte strings are hex. An invalid line is answered
//! with `{"error": "…", "code": "…"}`. [`plain`] and [`native`] list the operations. It takes fixed
//! ephemeral keys, which is why it is a program of its own and no command of `oncekey`.

mod fields;
mod native;
mod plain;

use std::io::{self, BufRead, Read, Write};

use serde_json::Value;

use self::fields::{Fields, OpError};

const LINE_MAX_BYTES: usize = 1024 * 1024;

fn main() -> anyhow::Result<()> {
    run(io::stdin().lock(), io::stdout().lock())
}

/// Answers every line of `input` on `output`.
fn run(mut input: impl BufRead, mut output: impl Write) -> anyhow::Result<()> {
    let mut line = Vec::new();
    let limit = u64::try_from(LINE_MAX_BYTES)?;
    loop {
        line.clear();
        if input.by_ref().take(limit).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        let answer = if line.len() == LINE_MAX_BYTES && !line.ends_with(b"\n") {
            input.skip_until(b'\n')?;
            Err(OpError::malformed("the line is over the limit"))
        } else if line.trim_ascii().is_empty() {
            continue;
        } else {
            answer(&line)
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => serde_json::to_value(&error)?,
        };
        writeln!(output, "{answer}")?;
        output.flush()?;
    }
}

fn answer(line: &[u8]) -> Result<Value, OpError> {
    let request: Value = serde_json::from_slice(line).map_err(OpError::malformed)?;
    let fields = Fields(&request);
    match request["op"].as_str() {
        Some("bundle") => plain::bundle(fields),
        Some("alice") => plain::alice(fields),
        Some("bob") => plain::bob(fields),
        Some("native") => native::native(fields),
        Some("open") => native::open(fields),
        Some("safety_number") => native::safety_number(fields),
        _ => Err(OpError::malformed("unknown op")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answers(input: &[u8]) -> Vec<serde_json::Value> {
        let mut output = Vec::new();
        run(input, &mut output).unwrap();
        let lines = output.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| serde_json::from_slice(line).unwrap()).collect()
    }

    #[test]
    fn a_bad_line_gets_an_error_and_the_run_goes_on() {
        let good = r#"{"op":"safety_number","version":1,"local_key":"00","local_id":"","remote_key":"00","remote_id":""}"#;
        let input = format!("not json\n{{\"op\":\"fly\"}}\n\n{good}");
        let answers = answers(input.as_bytes());
        assert_eq!(answers.len(), 3, "{answers:?}");
        assert_eq!(answers[0]["code"], "malformed");
        assert_eq!(answers[1]["code"], "malformed");
        assert_eq!(answers[2]["code"], "invalid_key");
    }

    #[test]
    fn a_line_over_the_limit_is_skipped_to_its_end() {
        let mut input = vec![b' '; LINE_MAX_BYTES + 10];
        input.extend(b"\n{}\n");
        assert_eq!(answers(&input).len(), 2);
    }
}
