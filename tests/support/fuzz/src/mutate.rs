//! Makes bytes that are almost right: valid ones are cut, flipped, repeated and spliced, and lengths in them are overwritten.

use crate::draw;

/// An input is changed fewer times than this.
const MAX_CHANGES: usize = 6;
/// A piece of bytes that is taken out, put in or repeated at once is shorter than this.
const MAX_PIECE_BYTES: usize = 64;

/// Changes bytes in a few random places, or nowhere.
pub fn bytes(bytes: &mut Vec<u8>) {
    for _ in 0..draw::below(MAX_CHANGES) {
        change(bytes);
    }
}

/// Changes a text in a few random places, or nowhere. Puts in the given pieces, removes parts of the text, or repeats them.
pub fn text(text: &mut String, pieces: &[&str]) {
    for _ in 0..draw::below(MAX_CHANGES) {
        let at = place(text);
        let end = place(text);
        let range = at.min(end)..at.max(end);
        let piece = draw::pick(pieces);
        match draw::below(4) {
            0 => text.insert_str(at, piece),
            1 => text.replace_range(range, piece),
            2 if range.len() < MAX_PIECE_BYTES => text.replace_range(range, ""),
            _ => {
                let own = text[range].to_owned();
                text.insert_str(place(text), &own);
            }
        }
    }
}

fn place(text: &str) -> usize {
    let mut at = draw::below(text.len() + 1);
    while !text.is_char_boundary(at) {
        at -= 1;
    }
    at
}

fn change(bytes: &mut Vec<u8>) {
    let at = draw::below(bytes.len() + 1);
    let end = (at + draw::below(MAX_PIECE_BYTES)).min(bytes.len());
    match draw::below(8) {
        0 => bytes.truncate(at),
        1 => drop(bytes.drain(at..end)),
        2 => drop(bytes.splice(at..at, draw::bytes(MAX_PIECE_BYTES))),
        3 => {
            let piece = bytes[at..end].to_vec();
            let to = draw::below(bytes.len() + 1);
            bytes.splice(to..to, piece);
        }
        // The overwritten bytes are often a length.
        4 => overwrite(bytes, at, &(draw::number() as u32).to_le_bytes()),
        5 => overwrite(bytes, at, &draw::number().to_le_bytes()),
        _ => flip(bytes),
    }
}

fn overwrite(bytes: &mut [u8], at: usize, with: &[u8]) {
    let length = with.len().min(bytes.len() - at);
    bytes[at..at + length].copy_from_slice(&with[..length]);
}

fn flip(bytes: &mut [u8]) {
    if !bytes.is_empty() {
        let at = draw::below(bytes.len());
        bytes[at] ^= 1 << draw::below(8);
    }
}
