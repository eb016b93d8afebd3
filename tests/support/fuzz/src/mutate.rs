//! Corrupts valid input by truncating it, flipping bits, inserting, removing or duplicating chunks, and overwriting
//! length fields.

use crate::draw;

/// Exclusive upper bound on the number of mutations per input.
const MUTATION_COUNT_LIMIT: usize = 6;
/// Exclusive upper bound on the length in bytes of a chunk that one mutation removes, inserts or duplicates.
const CHUNK_LENGTH_LIMIT: usize = 64;

/// Applies zero or more random mutations to `bytes`.
pub fn bytes(bytes: &mut Vec<u8>) {
    for _ in 0..draw::below(MUTATION_COUNT_LIMIT) {
        mutate_once(bytes);
    }
}

/// Applies zero or more random mutations to `text`. A mutation inserts one of `fragments`, or replaces, removes or
/// duplicates a substring.
pub fn text(text: &mut String, fragments: &[&str]) {
    for _ in 0..draw::below(MUTATION_COUNT_LIMIT) {
        let offset = random_char_boundary(text);
        let other_offset = random_char_boundary(text);
        let range = offset.min(other_offset)..offset.max(other_offset);
        let fragment = draw::pick(fragments);
        match draw::below(4) {
            0 => text.insert_str(offset, fragment),
            1 => text.replace_range(range, fragment),
            2 if range.len() < CHUNK_LENGTH_LIMIT => text.replace_range(range, ""),
            _ => {
                let substring = text[range].to_owned();
                text.insert_str(random_char_boundary(text), &substring);
            }
        }
    }
}

fn random_char_boundary(text: &str) -> usize {
    let mut offset = draw::below(text.len() + 1);
    while !text.is_char_boundary(offset) {
        offset -= 1;
    }
    offset
}

fn mutate_once(bytes: &mut Vec<u8>) {
    let offset = draw::below(bytes.len() + 1);
    let end = (offset + draw::below(CHUNK_LENGTH_LIMIT)).min(bytes.len());
    match draw::below(8) {
        0 => bytes.truncate(offset),
        1 => {
            bytes.drain(offset..end);
        }
        2 => {
            bytes.splice(offset..offset, draw::bytes(CHUNK_LENGTH_LIMIT));
        }
        3 => {
            let chunk = bytes[offset..end].to_vec();
            let destination = draw::below(bytes.len() + 1);
            bytes.splice(destination..destination, chunk);
        }
        // The next two arms write little-endian integers, in order to corrupt any length field at `offset`.
        4 => overwrite(bytes, offset, &(draw::number() as u32).to_le_bytes()),
        5 => overwrite(bytes, offset, &draw::number().to_le_bytes()),
        _ => flip_random_bit(bytes),
    }
}

/// Overwrites the bytes at `offset` with as much of `replacement` as fits.
fn overwrite(bytes: &mut [u8], offset: usize, replacement: &[u8]) {
    let length = replacement.len().min(bytes.len() - offset);
    bytes[offset..offset + length].copy_from_slice(&replacement[..length]);
}

fn flip_random_bit(bytes: &mut [u8]) {
    if !bytes.is_empty() {
        let offset = draw::below(bytes.len());
        bytes[offset] ^= 1 << draw::below(8);
    }
}
