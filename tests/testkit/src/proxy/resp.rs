//! Finds the boundaries between RESP values.

/// Splits a byte stream into RESP values.
#[derive(Debug, Default)]
pub(super) struct Frames {
    pending: Vec<u8>,
    /// The stream is not RESP, so it is no longer parsed.
    is_raw: bool,
}

impl Frames {
    /// Appends `bytes`, and returns the values that are now complete.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        self.pending.extend_from_slice(bytes);
        let mut frames = Vec::new();
        let mut start = 0;
        while !self.is_raw && start < self.pending.len() {
            match frame_length(&self.pending[start..]) {
                Ok(Some(length)) => {
                    frames.push(self.pending[start..start + length].to_vec());
                    start += length;
                }
                Ok(None) => break,
                Err(NotResp) => self.is_raw = true,
            }
        }
        self.pending.drain(..start);
        if self.is_raw {
            frames.extend(self.rest());
        }
        frames
    }

    /// Takes the bytes of the next value that have arrived so far.
    pub(super) fn rest(&mut self) -> Option<Vec<u8>> {
        let rest = std::mem::take(&mut self.pending);
        (!rest.is_empty()).then_some(rest)
    }
}

#[derive(Debug, PartialEq, Eq)]
struct NotResp;

/// Returns the length of the value at the start of `bytes`, if it is complete.
fn frame_length(bytes: &[u8]) -> Result<Option<usize>, NotResp> {
    match bytes.first() {
        None => return Ok(None),
        Some(b'$' | b'=' | b'!' | b'*' | b'~' | b'>' | b'%' | b'|') => {}
        Some(b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(') => {}
        Some(_) => return Err(NotResp),
    }
    let Some(line) = bytes.windows(2).position(|window| window == b"\r\n") else {
        return Ok(None);
    };
    let number = || {
        let text = std::str::from_utf8(&bytes[1..line]).ok();
        text.and_then(|text| text.parse::<i64>().ok())
            .ok_or(NotResp)
    };
    let line_end = line + 2;
    let items = match bytes[0] {
        b'$' | b'=' | b'!' => {
            let length = usize::try_from(number()?);
            let length = length.map_or(line_end, |length| line_end + length + 2);
            return Ok((bytes.len() >= length).then_some(length));
        }
        b'*' | b'~' | b'>' => number()?,
        b'%' => 2 * number()?,
        // Attributes precede the value that they belong to.
        b'|' => 2 * number()? + 1,
        _ => return Ok(Some(line_end)),
    };
    let mut length = line_end;
    for _ in 0..items {
        match frame_length(&bytes[length..])? {
            Some(item) => length += item,
            None => return Ok(None),
        }
    }
    Ok(Some(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_reassembled_from_chunks_of_any_size() {
        let values: [&[u8]; 8] = [
            b"+OK\r\n",
            b"$5\r\na\r\nb\n\r\n",
            b"$-1\r\n",
            b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n",
            b">2\r\n+message\r\n*-1\r\n",
            b"%1\r\n+role\r\n~2\r\n:1\r\n_\r\n",
            b"|1\r\n+ttl\r\n:1\r\n,1.5\r\n",
            b"-ERR no\r\n",
        ];
        let stream = values.concat();
        for size in 1..stream.len() {
            let mut frames = Frames::default();
            let found: Vec<_> = stream.chunks(size).flat_map(|c| frames.push(c)).collect();
            assert_eq!(
                found, values,
                "the frames should be reassembled from chunks of {size} bytes"
            );
            assert_eq!(frames.rest(), None);
        }
    }

    #[test]
    fn a_non_resp_stream_is_passed_through_unchanged() {
        let mut frames = Frames::default();
        assert_eq!(
            frames.push(b"+OK\r\n\x16\x03"),
            [&b"+OK\r\n"[..], b"\x16\x03"]
        );
        assert_eq!(frames.push(b"$1"), [b"$1"]);
        let mut frames = Frames::default();
        assert_eq!(frames.push(b"*?\r\n"), [b"*?\r\n"]);
    }
}
