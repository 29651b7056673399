//! Reads standard input line by line without blocking the runtime.

use std::io::{self, BufRead};

use tokio::sync::mpsc;

/// Maximum number of lines to read ahead.
const READ_AHEAD_LINES_MAX: usize = 256;

/// Reads lines and strips their line endings. Uses a thread, because reading from a terminal or pipe blocks.
#[allow(clippy::disallowed_methods, reason = "reading standard input blocks; this is its adapter")]
pub(crate) fn lines(mut input: Box<dyn BufRead + Send>) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (lines, receiver) = mpsc::channel(READ_AHEAD_LINES_MAX);
    std::thread::spawn(move || {
        loop {
            let line = match read_line(&mut input) {
                Ok(None) => return,
                Ok(Some(line)) => Ok(line),
                Err(error) => Err(error),
            };
            let failed = line.is_err();
            if lines.blocking_send(line).is_err() || failed {
                return;
            }
        }
    });
    receiver
}

fn read_line(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    if input.read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    strip_line_ending(&mut line);
    Ok(Some(line))
}

/// Removes a final `\n` or `\r\n`.
pub(crate) fn strip_line_ending(line: &mut Vec<u8>) {
    if line.pop_if(|byte| *byte == b'\n').is_some() {
        line.pop_if(|byte| *byte == b'\r');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lf_and_crlf_end_a_line() {
        let mut lines = lines(Box::new(io::Cursor::new(b"one\r\n\ntwo\r\xff\nlast\r".to_vec())));
        let mut all = Vec::new();
        while let Some(line) = lines.recv().await {
            all.push(line.expect("read"));
        }
        assert_eq!(all, [&b"one"[..], b"", b"two\r\xff", b"last\r"]);
    }
}
