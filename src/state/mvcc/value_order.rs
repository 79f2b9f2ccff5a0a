//! Sorts values that may not fit in memory together.
//!
//! The sort works in rounds. Each round holds a *part* of each value, as many bytes as an equal share of the memory allows, and sorts by
//! those parts. Values whose parts are equal are read again in a later round, and sorted by their next parts. So no comparison reads a
//! value, and the first failed or cancelled read ends the sort.

use bytes::Bytes;

use crate::error::Result;

/// The minimum size of a part, even if the parts together then exceed the memory limit.
const PART_BYTES_MIN: usize = 64;

/// Returns the positions of `count` values in the order of those values, holding about `hold_bytes` of them. Equal values keep their order.
///
/// # Errors
/// The first error of `read`.
pub(super) fn order_by_value(
    count: usize,
    descending: bool,
    hold_bytes: usize,
    mut read: impl FnMut(usize) -> Result<Bytes>,
) -> Result<Vec<usize>> {
    let mut order: Vec<usize> = (0..count).collect();
    // The spans of `order` that are still to be sorted, each with the length up to which its values are equal.
    let mut unsorted = vec![(0..count, 0)];
    while let Some((span, offset)) = unsorted.pop() {
        let width = (hold_bytes / span.len().max(1)).max(PART_BYTES_MIN);

        // `common` is the length of the prefix that all remaining values share. The next round skips it, even if it is longer than a part.
        let mut first: Option<Bytes> = None;
        let mut common = usize::MAX;
        let mut parts = Vec::with_capacity(span.len());
        for &position in &order[span.clone()] {
            let rest = read(position)?.slice(offset..);
            let first = first.get_or_insert_with(|| rest.clone());
            common = first.iter().zip(rest.iter()).take(common).take_while(|(a, b)| a == b).count();
            // Copy the part, because a slice would keep the whole value in memory.
            parts.push((rest[..width.min(rest.len())].to_vec(), position));
        }
        parts.sort_by(|a, b| if descending { b.0.cmp(&a.0) } else { a.0.cmp(&b.0) });

        // Equal parts need another round, unless they are shorter than `width`: then the values have ended, and are equal.
        let mut start = span.start;
        for equal in parts.chunk_by(|a, b| a.0 == b.0) {
            if equal.len() > 1 && equal[0].0.len() == width {
                unsorted.push((start..start + equal.len(), offset + width.max(common)));
            }
            start += equal.len();
        }
        order[span].iter_mut().zip(parts).for_each(|(slot, (_, position))| *slot = position);
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;

    use super::*;
    use crate::error::Error;

    #[test]
    fn values_that_begin_alike_are_read_twice_and_an_error_ends_the_sort() {
        let values: Vec<Bytes> = (0..500).map(|number| format!("{}{}", "x".repeat(1000), number * 7 % 100).into()).collect();
        for descending in [false, true] {
            let mut expected: Vec<usize> = (0..values.len()).collect();
            expected.sort_by(|a, b| if descending { values[*b].cmp(&values[*a]) } else { values[*a].cmp(&values[*b]) });

            for reads_max in [2 * values.len(), 2 * values.len() - 1] {
                let mut reads = 0;
                let order = order_by_value(values.len(), descending, 0, |position| {
                    reads += 1;
                    if reads > reads_max { Err(Error::Stopped) } else { Ok(values[position].clone()) }
                });
                assert_eq!(reads, 2 * values.len());
                assert_eq!(order.ok(), (reads == reads_max).then(|| expected.clone()));
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn order_is_that_of_a_stable_sort(shapes in vec((0..200_usize, 0..3_u8, 0..200_usize), 0..12), hold_bytes in 0..2000_usize) {
            let value = |(before, byte, after)| Bytes::from([vec![1; before], vec![byte], vec![1; after]].concat());
            let values: Vec<Bytes> = shapes.into_iter().map(value).collect();
            let mut expected: Vec<usize> = (0..values.len()).collect();
            expected.sort_by_key(|position| &values[*position]);
            assert_eq!(order_by_value(values.len(), false, hold_bytes, |position| Ok(values[position].clone())).unwrap(), expected);
        }
    }
}
