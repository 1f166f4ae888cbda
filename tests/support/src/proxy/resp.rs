//! RESP framing. The proxy forwards frames verbatim, so it needs their boundaries, which
//! `redis::Parser` does not expose.

use std::{io, iter};

/// Splits the first frame off `input`, or returns `None` if it is incomplete.
pub(super) fn next_frame<'a>(input: &mut &'a [u8]) -> io::Result<Option<&'a [u8]>> {
    let mut rest = *input;
    let mut remaining = 1;
    while remaining > 0 {
        let Some(header) = next_line(&mut rest) else {
            return Ok(None);
        };
        remaining -= 1;
        match header {
            [b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(', ..] | b"$-1" | b"*-1" => {}
            [b'$' | b'=' | b'!', len @ ..] => {
                if rest.split_off(..parse_len(len)? + 2).is_none() {
                    return Ok(None);
                }
            }
            [b'*' | b'~' | b'>', len @ ..] => remaining += parse_len(len)?,
            [b'%', len @ ..] => remaining += 2 * parse_len(len)?,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    Ok(input.split_off(..input.len() - rest.len()))
}

/// Like [`next_frame`], but treats anything other than an array as an inline command.
pub(super) fn next_request<'a>(input: &mut &'a [u8]) -> io::Result<Option<&'a [u8]>> {
    if input.starts_with(b"*") {
        next_frame(input)
    } else {
        Ok(line_end(input).and_then(|end| input.split_off(..=end)))
    }
}

/// Returns the command name and arguments of a request.
pub(super) fn args(request: &[u8]) -> Vec<&[u8]> {
    if request.starts_with(b"*") {
        bulk_strings(request)
    } else {
        let words = request.trim_ascii_end().split(|&byte| byte == b' ');
        words.filter(|word| !word.is_empty()).collect()
    }
}

/// Returns the leading bulk strings of an array or push frame.
pub(super) fn bulk_strings(mut frame: &[u8]) -> Vec<&[u8]> {
    let Some([b'*' | b'>', ..]) = next_line(&mut frame) else {
        return Vec::new();
    };
    iter::from_fn(|| {
        let len = parse_len(next_line(&mut frame)?.strip_prefix(b"$")?).ok()?;
        frame.split_off(..len + 2)?.get(..len)
    })
    .collect()
}

fn next_line<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = line_end(input)?;
    Some(input.split_off(..=end)?.trim_ascii_end())
}

fn line_end(input: &[u8]) -> Option<usize> {
    input.iter().position(|&byte| byte == b'\n')
}

fn parse_len(digits: &[u8]) -> io::Result<usize> {
    let digits = String::from_utf8_lossy(digits);
    digits.parse().map_err(io::Error::other)
}
