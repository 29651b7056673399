//! Numbers that record their own formulas.
//!
//! The arithmetic operators build the formula, so it cannot diverge from the code. For example, `&pushed *
//! &size` yields a value, the text "pushed × message size" and the text "50,000,000 /day × 5 kB".

use std::borrow::Borrow;
use std::ops::{Add, Div, Mul, Sub};

use crate::unit::{Unit, format_number};

/// A value with its formula, written once with names and once with the values substituted.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    pub(crate) value: f64,
    pub(crate) formula: String,
    pub(crate) substituted: String,
    binding: Binding,
}

/// The precedence of a formula's outermost operator, which decides whether it needs parentheses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Binding {
    Sum,
    Product,
    Whole,
}

impl Term {
    /// Returns a named quantity.
    pub(crate) fn new(name: &str, value: f64, unit: Unit) -> Self {
        Self { value, formula: name.to_owned(), substituted: unit.show(value), binding: Binding::Whole }
    }

    /// Returns a numeric literal.
    pub(crate) fn number(value: f64) -> Self {
        Self::new(&format_number(value), value, Unit::Factor)
    }

    /// Returns a value whose derivation is described in words instead of a formula.
    pub(crate) fn described(value: f64, unit: Unit, words: &str) -> Self {
        Self::new(words, value, unit)
    }

    /// Rounds up to an integer.
    pub(crate) fn ceil(self) -> Self {
        // Do not round up a value that exceeds an integer only by floating-point error.
        let value = (self.value * (1.0 - 1e-12)).ceil();
        self.enclose("⌈", "⌉", value)
    }

    /// Rounds up to one significant digit, counted in `unit`: 28.9 becomes 30.
    pub(crate) fn ceil_to_one_digit(self, unit: f64) -> Self {
        let step = unit * 10_f64.powf((self.value / unit).log10().floor());
        let value = (self.value / step * (1.0 - 1e-12)).ceil() * step;
        self.enclose("round up to one digit (", ")", value)
    }

    pub(crate) fn max(self, other: Self) -> Self {
        let value = self.value.max(other.value);
        self.binary_function("max", other, value)
    }

    pub(crate) fn min(self, other: Self) -> Self {
        let value = self.value.min(other.value);
        self.binary_function("min", other, value)
    }

    fn enclose(self, before: &str, after: &str, value: f64) -> Self {
        Self {
            value,
            formula: format!("{before}{}{after}", self.formula),
            substituted: format!("{before}{}{after}", self.substituted),
            binding: Binding::Whole,
        }
    }

    fn binary_function(self, which: &str, other: Self, value: f64) -> Self {
        Self {
            value,
            formula: format!("{which} ({}; {})", self.formula, other.formula),
            substituted: format!("{which} ({}; {})", self.substituted, other.substituted),
            binding: Binding::Whole,
        }
    }

    /// Combines two terms with the operator `sign`. `required` has the lowest precedence at which each side
    /// needs no parentheses.
    fn join(&self, sign: &str, other: &Self, value: f64, binding: Binding, required: [Binding; 2]) -> Self {
        let side = |term: &Self, text: &str, required| {
            if term.binding < required { format!("({text})") } else { text.to_owned() }
        };
        let [left, right] = required;
        let both = |ours: &str, others: &str| {
            format!("{} {sign} {}", side(self, ours, left), side(other, others, right))
        };
        Self {
            value,
            formula: both(&self.formula, &other.formula),
            substituted: both(&self.substituted, &other.substituted),
            binding,
        }
    }
}

macro_rules! operator {
    ($trait:ident, $method:ident, $sign:literal, $binding:ident, $right:ident) => {
        impl<T: Borrow<Term>> $trait<T> for &Term {
            type Output = Term;

            fn $method(self, other: T) -> Term {
                let other = other.borrow();
                let value = self.value.$method(other.value);
                self.join($sign, other, value, Binding::$binding, [Binding::$binding, Binding::$right])
            }
        }

        impl<T: Borrow<Term>> $trait<T> for Term {
            type Output = Term;

            fn $method(self, other: T) -> Term {
                (&self).$method(other)
            }
        }
    };
}

operator!(Add, add, "+", Sum, Sum);
operator!(Sub, sub, "−", Sum, Product);
operator!(Mul, mul, "×", Product, Product);
operator!(Div, div, "÷", Product, Whole);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formula_has_minimal_parentheses() {
        let [a, b, c] =
            [("a", 6.0), ("b", 2.0), ("c", 1.0)].map(|(name, value)| Term::new(name, value, Unit::Factor));
        for (term, value, formula, substituted) in [
            (&a * &b + &c, 13.0, "a × b + c", "6 × 2 + 1"),
            ((&a + &b) * &c, 8.0, "(a + b) × c", "(6 + 2) × 1"),
            (&a / (&b * &c), 3.0, "a ÷ (b × c)", "6 ÷ (2 × 1)"),
            (&a / &b * &c, 3.0, "a ÷ b × c", "6 ÷ 2 × 1"),
            (&a - (&b - &c), 5.0, "a − (b − c)", "6 − (2 − 1)"),
            ((&c / &b).ceil() * &a, 6.0, "⌈c ÷ b⌉ × a", "⌈1 ÷ 2⌉ × 6"),
            (a.clone().max(&b * &c), 6.0, "max (a; b × c)", "max (6; 2 × 1)"),
        ] {
            assert!((term.value - value).abs() < 1e-9, "{formula}: {}", term.value);
            assert_eq!((term.formula.as_str(), term.substituted.as_str()), (formula, substituted));
        }
    }

    #[test]
    fn ceil_ignores_floating_point_error() {
        assert_eq!(Term::number(0.1 * 3.0 * 10.0).ceil().value, 3.0);
        assert_eq!(Term::number(28.9).ceil_to_one_digit(1.0).value, 30.0);
        assert_eq!(Term::number(289.0).ceil_to_one_digit(1.0).value, 300.0);
    }
}
