//! A safe interface to zlib's gzip decoder.

use std::ffi::c_int;
use std::mem::MaybeUninit;

use libz_sys::{self as sys, z_stream};

/// The largest window, plus 16 to require gzip's header and checksum.
const GZIP_WINDOW_BITS: c_int = 15 + 16;
const CHUNK: u32 = 8 << 10;

/// An initialised stream, whose state is freed on drop.
struct Stream(*mut z_stream);

impl Drop for Stream {
    fn drop(&mut self) {
        // SAFETY: the stream was initialised, and its storage outlives `self`.
        unsafe { sys::inflateEnd(self.0) };
    }
}

/// Decompresses one or more concatenated gzip members. Returns `None` as soon as the output exceeds `limit`.
pub(super) fn gunzip(input: &[u8], limit: usize) -> Result<Option<Vec<u8>>, &'static str> {
    let Ok(length) = u32::try_from(input.len()) else { return Ok(None) };
    let size = c_int::try_from(size_of::<z_stream>()).unwrap_or_default();
    // zlib keeps this address, so the storage never moves and is reached only through the pointer.
    let mut storage = MaybeUninit::<z_stream>::zeroed();
    let pointer = storage.as_mut_ptr();
    // SAFETY: zlib accepts a zeroed stream, and replaces its null allocators with the defaults.
    if unsafe { sys::inflateInit2_(pointer, GZIP_WINDOW_BITS, sys::zlibVersion(), size) } != sys::Z_OK {
        return Err("zlib failed to start");
    }
    let stream = Stream(pointer);
    // SAFETY: the stream is initialised. zlib only reads the input, which outlives it.
    unsafe {
        (*stream.0).next_in = input.as_ptr().cast_mut();
        (*stream.0).avail_in = length;
    }
    let (mut output, mut chunk) = (Vec::new(), [0_u8; CHUNK as usize]);
    loop {
        // SAFETY: `chunk` has room for `CHUNK` bytes, and nothing else uses it during the call.
        let (code, unused, unread) = unsafe {
            (*stream.0).next_out = chunk.as_mut_ptr();
            (*stream.0).avail_out = CHUNK;
            let code = sys::inflate(stream.0, sys::Z_NO_FLUSH);
            (code, (*stream.0).avail_out, (*stream.0).avail_in)
        };
        let written = &chunk[..(CHUNK - unused) as usize];
        if output.len() + written.len() > limit {
            return Ok(None);
        }
        output.extend_from_slice(written);
        match code {
            sys::Z_OK => {}
            sys::Z_STREAM_END if unread == 0 => return Ok(Some(output)),
            sys::Z_STREAM_END if !input[input.len() - unread as usize..].starts_with(super::gzip::MAGIC) => {
                return Err("it is followed by other data");
            }
            sys::Z_STREAM_END => {
                // SAFETY: the stream is initialised, which is also all that a reset needs to succeed.
                unsafe { sys::inflateReset(stream.0) };
            }
            sys::Z_BUF_ERROR => return Err("it is truncated"),
            sys::Z_MEM_ERROR => return Err("out of memory"),
            _ => return Err("it is corrupt"),
        }
    }
}
