//! Results and flags of x86 arithmetic.

use iced_x86::ConditionCode;

const CARRY: u64 = 1;
const PARITY: u64 = 1 << 2;
const ADJUST: u64 = 1 << 4;
pub(super) const ZERO: u64 = 1 << 6;
const SIGN: u64 = 1 << 7;
const OVERFLOW: u64 = 1 << 11;
/// The flags that arithmetic sets.
pub(super) const STATUS: u64 = CARRY | PARITY | ADJUST | ZERO | SIGN | OVERFLOW;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Add,
    Subtract,
    And,
}

/// All bits of an operand of 1 to 8 bytes.
pub(super) fn mask(bytes: usize) -> u64 {
    u64::MAX >> (64 - 8 * bytes)
}

pub(super) fn sign_extend(value: u64, bytes: usize) -> u64 {
    let unused = 64 - 8 * bytes;
    ((value << unused).cast_signed() >> unused).cast_unsigned()
}

/// The result of an operation on operands of this size, with its [`STATUS`] flags.
pub(super) fn compute(operation: Operation, left: u64, right: u64, bytes: usize) -> (u64, u64) {
    let (mask, sign) = (mask(bytes), 1 << (8 * bytes - 1));
    let (left, right) = (left & mask, right & mask);
    let result = mask
        & match operation {
            Operation::Add => left.wrapping_add(right),
            Operation::Subtract => left.wrapping_sub(right),
            Operation::And => left & right,
        };
    let (carry, overflow, adjust) = match operation {
        Operation::Add => (result < left, (left ^ result) & (right ^ result), left ^ right ^ result),
        Operation::Subtract => (left < right, (left ^ right) & (left ^ result), left ^ right ^ result),
        Operation::And => (false, 0, 0),
    };
    let flags = [
        (CARRY, carry),
        (PARITY, (result as u8).count_ones().is_multiple_of(2)),
        (ADJUST, adjust & 0x10 != 0),
        (ZERO, result == 0),
        (SIGN, result & sign != 0),
        (OVERFLOW, overflow & sign != 0),
    ];
    (result, flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).sum())
}

/// The flags after `inc` or `dec`, which leave the carry alone.
pub(super) fn keep_carry(before: u64, after: u64) -> u64 {
    after & !CARRY | before & CARRY
}

/// Whether a conditional jump is taken. `None`: the condition is not emulated.
pub(super) fn holds(condition: ConditionCode, flags: u64) -> Option<bool> {
    let has = |flag| flags & flag != 0;
    let is_less = has(SIGN) != has(OVERFLOW);
    Some(match condition {
        ConditionCode::e => has(ZERO),
        ConditionCode::ne => !has(ZERO),
        ConditionCode::s => has(SIGN),
        ConditionCode::ns => !has(SIGN),
        ConditionCode::l => is_less,
        ConditionCode::ge => !is_less,
        ConditionCode::le => is_less || has(ZERO),
        ConditionCode::g => !is_less && !has(ZERO),
        _ => return None,
    })
}
