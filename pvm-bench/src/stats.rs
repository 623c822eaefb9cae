//! What is said of several runs of the same.

/// Median and range.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Spread {
    /// Smallest.
    pub least: f64,
    /// The middle one, or the mean of the two in the middle.
    pub median: f64,
    /// Largest.
    pub most: f64,
}

impl Spread {
    /// `None` for no values.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let (least, most) = (*values.first()?, *values.last()?);
        let (low, high) = (values.get((values.len() - 1) / 2)?, values.get(values.len() / 2)?);
        Some(Self { least, median: f64::midpoint(*low, *high), most })
    }

    /// The median, and in brackets the range, if there is one.
    #[must_use]
    pub fn text(&self, digits: usize) -> String {
        let text = |value: f64| format!("{value:.digits$}");
        if text(self.least) == text(self.most) {
            text(self.median)
        } else {
            format!("{} ({}-{})", text(self.median), text(self.least), text(self.most))
        }
    }
}

/// The least value, the median and the largest. Unlike that of a [`Spread`], this median is always one of the values.
pub(crate) fn extremes_and_median(values: impl IntoIterator<Item = f64>) -> Option<(f64, f64, f64)> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    Some((*values.first()?, *values.get(values.len() / 2)?, *values.last()?))
}

/// The middle value, or the larger of the two in the middle.
pub(crate) fn upper_median(values: &[f64]) -> Option<f64> {
    extremes_and_median(values.iter().copied()).map(|(_, median, _)| median)
}

/// By how much `value` is above `base`, in words; `-` if one of them is not known.
#[must_use]
pub fn percent(value: Option<f64>, base: Option<f64>) -> String {
    match (value, base) {
        (Some(value), Some(base)) if base > 0.0 => format!("{:+.1} %", (value / base - 1.0) * 100.0),
        _ => "-".into(),
    }
}

/// `None` for no values.
pub fn mean(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let (count, sum) = values.into_iter().fold((0_u32, 0.0), |(count, sum), value| (count + 1, sum + value));
    (count > 0).then(|| sum / f64::from(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spread_has_a_median_and_a_range() {
        assert_eq!(Spread::of([]), None);
        let spread = Spread::of([3.0, 1.0, 2.0, 10.0]).unwrap();
        assert_eq!(spread, Spread { least: 1.0, median: 2.5, most: 10.0 });
        assert_eq!(spread.text(1), "2.5 (1.0-10.0)");
        assert_eq!(Spread::of([7.01, 7.02]).unwrap().text(1), "7.0", "a range that nobody would see");
    }

    #[test]
    fn differences_are_signed() {
        assert_eq!(percent(Some(604.36), Some(452.84)), "+33.5 %");
        assert_eq!(percent(Some(1.0), Some(2.0)), "-50.0 %");
        assert_eq!((percent(None, Some(1.0)), percent(Some(1.0), Some(0.0))), ("-".into(), "-".into()));
    }

    #[test]
    fn the_upper_median_is_one_of_the_values() {
        assert_eq!(extremes_and_median([3.0, 1.0, 2.0, 10.0]), Some((1.0, 3.0, 10.0)));
        assert_eq!((upper_median(&[]), upper_median(&[5.0, 1.0, 2.0])), (None, Some(2.0)));
    }

    #[test]
    fn means() {
        assert_eq!((mean([]), mean([1.0, 2.0, 6.0])), (None, Some(3.0)));
    }
}
