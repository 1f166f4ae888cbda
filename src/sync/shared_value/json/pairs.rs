//! Finds out which written element of an array belongs to which stored one.
//!
//! A set has its own order, so their positions are only the last resort.

use std::collections::HashMap;

/// Returns the `stored` elements that are not written as they are, each with its counterpart.
pub(super) fn unequal<'s, 'w>(
    stored: &[&'s str],
    written: &[&'w str],
) -> Vec<(&'s str, Option<&'w str>)> {
    let (stored, written) = (without(stored, written), without(written, stored));
    let stored_by_token = by_token(&stored);
    let written_by_token = by_token(&written);
    let mut unpaired: Vec<_> = written.into_iter().map(Some).collect();
    // Two elements belong together if only they have some field and value, such as an ID.
    let mut counterparts = Vec::new();
    for element in &stored {
        let mut own = tokens(element).filter(|token| stored_by_token[token].is_some());
        counterparts.push(own.find_map(|token| unpaired[(*written_by_token.get(&token)?)?].take()));
    }
    let mut rest = unpaired.into_iter().flatten();
    let counterparts = counterparts
        .into_iter()
        .map(|it| it.or_else(|| rest.next()));
    stored.into_iter().zip(counterparts).collect()
}

/// Returns `elements` without one for each equal one of `others`.
fn without<'a>(elements: &[&'a str], others: &[&str]) -> Vec<&'a str> {
    let mut counts = HashMap::<&str, usize>::new();
    for other in others {
        *counts.entry(other).or_default() += 1;
    }
    let mut rest = Vec::new();
    for element in elements {
        match counts.get_mut(*element) {
            Some(count @ 1..) => *count -= 1,
            _ => rest.push(*element),
        }
    }
    rest
}

/// Maps each token to the position of its element, or to `None` if several have it.
fn by_token<'a>(elements: &[&'a str]) -> HashMap<Token<'a>, Option<usize>> {
    let mut positions = HashMap::new();
    for (position, element) in elements.iter().enumerate() {
        for token in tokens(element) {
            let known = positions.entry(token).or_insert(Some(position));
            known.take_if(|known| *known != position);
        }
    }
    positions
}

type Token<'a> = (&'a str, &'a str);

/// Returns roughly the keys and the plain values of `json`. A string that this cuts in two is cut
/// in the same way on both sides.
fn tokens(json: &str) -> impl Iterator<Item = Token<'_>> {
    let pieces = json.split([',', '{', '}', '[', ']']);
    let pairs = pieces.map(|piece| piece.split_once(':').unwrap_or(("", piece)));
    let pairs = pairs.map(|(key, value)| (key.trim_ascii(), value.trim_ascii()));
    pairs.filter(|(_, value)| !value.is_empty())
}
