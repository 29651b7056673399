//! Numbers that record their own formulas.
//!
//! The arithmetic operators build the formula, so it cannot diverge from the code. For example, `&pushed *
//! &size` yields a value, the text "pushed × message size" and the text "50,000,000 /day × 5 kB".

use std::borrow::Borrow;
use std::ops::{Add, Div, Mul, Sub};

use crate::unit::{Unit, digits};

/// A value with its formula, written once with names and once with the values substituted.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    pub(crate) value: f64,
    pub(crate) formula: String,
    pub(crate) figures: String,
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
        Self { value, formula: name.to_owned(), figures: unit.show(value), binding: Binding::Whole }
    }

    /// Returns a numeric literal.
    pub(crate) fn number(value: f64) -> Self {
        Self::new(&digits(value), value, Unit::Factor)
    }

    /// Returns a value whose derivation is described in words instead of a formula.
    pub(crate) fn said(value: f64, unit: Unit, words: &str) -> Self {
        Self::new(words, value, unit)
    }

    /// Rounds up to an integer.
    pub(crate) fn up(self) -> Self {
        // Do not round up a value that exceeds an integer only by floating-point error.
        let value = (self.value * (1.0 - 1e-12)).ceil();
        self.within("⌈", "⌉", value)
    }

    /// Rounds up to one significant digit, counted in `unit`: 28.9 becomes 30.
    pub(crate) fn up_to_one_digit(self, unit: f64) -> Self {
        let step = unit * 10_f64.powf((self.value / unit).log10().floor());
        let value = (self.value / step * (1.0 - 1e-12)).ceil() * step;
        self.within("up to one digit (", ")", value)
    }

    pub(crate) fn most(self, other: Self) -> Self {
        let value = self.value.max(other.value);
        self.either("most of", other, value)
    }

    pub(crate) fn least(self, other: Self) -> Self {
        let value = self.value.min(other.value);
        self.either("least of", other, value)
    }

    fn within(self, before: &str, after: &str, value: f64) -> Self {
        Self {
            value,
            formula: format!("{before}{}{after}", self.formula),
            figures: format!("{before}{}{after}", self.figures),
            binding: Binding::Whole,
        }
    }

    fn either(self, which: &str, other: Self, value: f64) -> Self {
        Self {
            value,
            formula: format!("{which} ({}; {})", self.formula, other.formula),
            figures: format!("{which} ({}; {})", self.figures, other.figures),
            binding: Binding::Whole,
        }
    }

    /// Combines two terms with the operator `sign`. `required` has the lowest precedence at which each side
    /// needs no parentheses.
    fn join(&self, sign: &str, other: &Self, value: f64, binding: Binding, least: [Binding; 2]) -> Self {
        let side = |term: &Self, text: &str, least| {
            if term.binding < least { format!("({text})") } else { text.to_owned() }
        };
        let [left, right] = least;
        let both = |ours: &str, others: &str| {
            format!("{} {sign} {}", side(self, ours, left), side(other, others, right))
        };
        Self {
            value,
            formula: both(&self.formula, &other.formula),
            figures: both(&self.figures, &other.figures),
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
    fn a_formula_has_the_parentheses_that_it_needs() {
        let [a, b, c] =
            [("a", 6.0), ("b", 2.0), ("c", 1.0)].map(|(name, value)| Term::new(name, value, Unit::Factor));
        for (term, value, formula, figures) in [
            (&a * &b + &c, 13.0, "a × b + c", "6 × 2 + 1"),
            ((&a + &b) * &c, 8.0, "(a + b) × c", "(6 + 2) × 1"),
            (&a / (&b * &c), 3.0, "a ÷ (b × c)", "6 ÷ (2 × 1)"),
            (&a / &b * &c, 3.0, "a ÷ b × c", "6 ÷ 2 × 1"),
            (&a - (&b - &c), 5.0, "a − (b − c)", "6 − (2 − 1)"),
            ((&c / &b).up() * &a, 6.0, "⌈c ÷ b⌉ × a", "⌈1 ÷ 2⌉ × 6"),
            (a.clone().most(&b * &c), 6.0, "most of (a; b × c)", "most of (6; 2 × 1)"),
        ] {
            assert!((term.value - value).abs() < 1e-9, "{formula}: {}", term.value);
            assert_eq!((term.formula.as_str(), term.figures.as_str()), (formula, figures));
        }
    }

    #[test]
    fn rounding_up_ignores_the_last_bits() {
        assert_eq!(Term::number(0.1 * 3.0 * 10.0).up().value, 3.0);
        assert_eq!(Term::number(28.9).up_to_one_digit(1.0).value, 30.0);
        assert_eq!(Term::number(289.0).up_to_one_digit(1.0).value, 300.0);
    }
}
