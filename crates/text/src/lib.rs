//! Decodes the text files that users supply, however their editor or shell has saved them.
//!
//! Many Windows programs start UTF-8 with a byte order mark, and Windows PowerShell writes UTF-16. Read every such file
//! through this crate, and never a payload that may be binary.

use std::fs;
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The rest of a sentence that starts with the name of an input whose encoding is not supported.
pub const NOT_TEXT: &str = "is not text in UTF-8, or in UTF-16 with a byte order mark; save it as UTF-8";

/// Removes the byte order mark from `input`, and converts it to UTF-8 if the mark is that of UTF-16. Input without a mark
/// stays as it is, even if it is not valid UTF-8.
///
/// # Errors
/// Fails if the start of `input` cannot be read.
pub fn decode<'a>(mut input: impl BufRead + Send + 'a) -> io::Result<Box<dyn BufRead + Send + 'a>> {
    // The decoder waits for three bytes, so it would hold back a shorter first line from a pipe or a terminal.
    if input.fill_buf()?.first().is_none_or(u8::is_ascii) {
        return Ok(Box::new(input));
    }
    let decoder = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
    Ok(Box::new(BufReader::new(decoder)))
}

/// Returns the text of a file whose white space and other characters all matter, such as TOML or JSON.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the file is binary or has another encoding.
pub fn to_string(file: &[u8]) -> io::Result<String> {
    String::from_utf8(decode_all(file)?).map_err(|_| not_text())
}

/// Returns the text of a file with certificates, keys or tokens. Its lines end with LF, and have no white space around them.
///
/// Bytes that are not UTF-8 are replaced, because such a file can validly have them in comments.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the file is binary, or UTF-16 without a byte order mark.
pub fn to_trimmed_lines(file: &[u8]) -> io::Result<String> {
    // A bundle that was concatenated from several files has the byte order mark of each.
    let is_blank = |character: char| character.is_whitespace() || character == '\u{feff}';
    let mut text = String::with_capacity(file.len());
    for line in String::from_utf8_lossy(&decode_all(file)?).lines().flat_map(|line| line.split('\r')) {
        text.push_str(line.trim_matches(is_blank));
        text.push('\n');
    }
    Ok(text)
}

/// Reads a file with [`to_string`].
///
/// # Errors
/// Also fails if the file cannot be read.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    to_string(&fs::read(path)?)
}

/// Reads a file with [`to_trimmed_lines`].
///
/// # Errors
/// Also fails if the file cannot be read.
pub fn read_trimmed_lines(path: &Path) -> io::Result<String> {
    to_trimmed_lines(&fs::read(path)?)
}

/// Finds the line of any byte in a text, for error messages.
#[derive(Clone, Debug)]
pub struct LineIndex {
    /// The offset of each line feed.
    line_ends: Vec<usize>,
}

impl LineIndex {
    /// Indexes `text`.
    pub fn new(text: &str) -> Self {
        Self { line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect() }
    }

    /// Returns the line that has the byte at `offset`, from 1. A line includes its line feed.
    pub fn line_at(&self, offset: usize) -> usize {
        self.line_ends.partition_point(|&end| end < offset) + 1
    }
}

fn decode_all(file: &[u8]) -> io::Result<Vec<u8>> {
    let mut decoded = Vec::with_capacity(file.len());
    decode(file)?.read_to_end(&mut decoded)?;
    if decoded.contains(&0) { Err(not_text()) } else { Ok(decoded) }
}

fn not_text() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("it {NOT_TEXT}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn each_byte_order_mark_selects_its_encoding() {
        let (text, marked) = ("é = '🚂' \r\n", "\u{feff}é = '🚂' \r\n");
        for file in
            [text.into(), marked.into(), utf16(marked, u16::to_le_bytes), utf16(marked, u16::to_be_bytes)]
        {
            assert_eq!(to_string(&file).unwrap(), text);
            let mut streamed = String::new();
            decode(BufReader::with_capacity(1, &file[..])).unwrap().read_to_string(&mut streamed).unwrap();
            assert_eq!(streamed, text);
        }
    }

    #[test]
    fn input_without_a_mark_is_unchanged() {
        for input in [&b""[..], b"a\xff\0", b"\xff", b"\xef\xbb", b"\xfe\xfe\0\x80"] {
            let mut output = Vec::new();
            decode(input).unwrap().read_to_end(&mut output).unwrap();
            assert_eq!(output, input);
        }
    }

    #[test]
    fn short_first_line_needs_no_further_input() {
        struct Stalled;
        impl io::Read for Stalled {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::WouldBlock.into())
            }
        }
        let mut line = String::new();
        decode(BufReader::new(b"1\n".chain(Stalled))).unwrap().read_line(&mut line).unwrap();
        assert_eq!(line, "1\n");
    }

    #[test]
    fn lines_lose_their_padding_and_the_marks_of_concatenated_files() {
        let file = "\u{feff}first \t\r\n\r\n\u{feff}  second\u{a0}";
        assert_eq!(to_trimmed_lines(file.as_bytes()).unwrap(), "first\n\nsecond\n");
        assert_eq!(to_trimmed_lines(b"# Jos\xe9\rkey").unwrap(), "# Jos\u{fffd}\nkey\n");
    }

    #[test]
    fn error_names_the_supported_encodings() {
        let unmarked = utf16("key", u16::to_le_bytes);
        for result in [to_string(b"Jos\xe9"), to_string(&unmarked), to_trimmed_lines(&unmarked)] {
            assert!(result.unwrap_err().to_string().contains("UTF-16 with a byte order mark"));
        }
    }
}
