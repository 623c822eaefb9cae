//! Which system calls a stop shortens. Pure.

use libc::c_int;

use super::code::Shape;

/// Flags with which a send does not wait, or with which two calls differ from one.
const SINGLE_SEND: c_int = libc::MSG_DONTWAIT | libc::MSG_OOB | libc::MSG_FASTOPEN | libc::MSG_ZEROCOPY;
/// Flags with which `MSG_WAITALL` does not wait.
const SINGLE_RECEIVE: c_int = libc::MSG_DONTWAIT | libc::MSG_OOB | libc::MSG_ERRQUEUE;

/// A call that would have transferred all its data without the stop, if its condition holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rule {
    /// `None`: the call has consumed nothing, and is made again.
    pub(super) shape: Option<Shape>,
    /// The whole count, if it is an argument.
    pub(super) length: Option<u64>,
    pub(super) condition: Condition,
}

/// What tells a count that a stop has shortened from one that is short by nature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Always,
    /// The descriptor has no `O_NONBLOCK`.
    Blocks(c_int),
    /// It is also no pipe: sendfile(2) and splice(2) return when they have filled one.
    BlocksAndIsNoPipe(c_int),
    /// It is also a stream socket, and the `msghdr`, if there is one, has no room for ancillary data. A receiver of such data gets short
    /// counts anyway, and the kernel has overwritten the size of that room.
    Stream {
        fd: c_int,
        header: Option<u64>,
    },
    /// It is `/dev/zero`, `/dev/urandom` or the like, which fill any buffer.
    Endless(c_int),
}

/// The rule for a call of a 64-bit program; `None` if a stop does not shorten it.
pub(super) fn rule(number: i64, arguments: [u64; 6]) -> Option<Rule> {
    let [first, second, third, fourth, fifth, _] = arguments;
    let fd = first as c_int;
    let rule = |shape, length, condition| Some(Rule { shape: Some(shape), length, condition });
    let sends = |flags: u64| flags as c_int & SINGLE_SEND == 0;
    let receive = |flags: u64, shape, length, header| {
        let flags = flags as c_int;
        let shape = (flags & libc::MSG_PEEK == 0).then_some(shape);
        let waits = flags & (libc::MSG_WAITALL | SINGLE_RECEIVE) == libc::MSG_WAITALL;
        waits.then_some(Rule { shape, length, condition: Condition::Stream { fd, header } })
    };
    match number {
        libc::SYS_write => rule(Shape::Buffer, Some(third), Condition::Blocks(fd)),
        libc::SYS_writev => rule(Shape::Vector, None, Condition::Blocks(fd)),
        // The offset -1 stands for the file's position.
        libc::SYS_pwritev2 if fourth == u64::MAX => rule(Shape::Vector, None, Condition::Blocks(fd)),
        libc::SYS_sendto if sends(fourth) => rule(Shape::Buffer, Some(third), Condition::Blocks(fd)),
        libc::SYS_sendmsg if sends(third) => rule(Shape::Message, None, Condition::Blocks(fd)),
        libc::SYS_recvfrom => receive(fourth, Shape::Buffer, Some(third), None),
        libc::SYS_recvmsg => receive(third, Shape::Message, None, Some(second)),
        libc::SYS_sendfile => rule(Shape::Sendfile, Some(fourth), Condition::BlocksAndIsNoPipe(fd)),
        libc::SYS_splice => rule(Shape::Splice, Some(fifth), Condition::BlocksAndIsNoPipe(third as c_int)),
        libc::SYS_read => rule(Shape::Buffer, Some(third), Condition::Endless(fd)),
        libc::SYS_readv => rule(Shape::Vector, None, Condition::Endless(fd)),
        libc::SYS_getrandom => rule(Shape::Random, Some(second), Condition::Always),
        _ => None,
    }
}

impl Rule {
    /// Whether the call may have more to do after this result. The kernel transfers less than 2 GiB in one call.
    pub(super) fn is_short(self, result: u64) -> bool {
        (1..1 << 31).contains(&result) && self.length.is_none_or(|length| result < length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_part_is_short() {
        let write = rule(libc::SYS_write, [1, 0x7000, 100, 0, 0, 0]).unwrap();
        let results = [0, 1, 99, 100, -(libc::EINTR as i64) as u64];
        assert_eq!(results.map(|result| write.is_short(result)), [false, true, true, false, false]);
    }

    #[test]
    fn only_calls_that_wait_for_everything_have_a_rule() {
        let of = |number, flags: c_int| rule(number, [3, 0x7000, 100, flags as u64, 0, 0]).map(|rule| rule.shape);
        assert_eq!(of(libc::SYS_recvfrom, 0), None);
        assert_eq!(of(libc::SYS_recvfrom, libc::MSG_WAITALL), Some(Some(Shape::Buffer)));
        assert_eq!(of(libc::SYS_recvfrom, libc::MSG_WAITALL | libc::MSG_DONTWAIT), None);
        assert_eq!(of(libc::SYS_recvfrom, libc::MSG_WAITALL | libc::MSG_PEEK), Some(None));
        assert_eq!(of(libc::SYS_sendto, libc::MSG_NOSIGNAL), Some(Some(Shape::Buffer)));
        assert_eq!(of(libc::SYS_sendto, libc::MSG_DONTWAIT), None);
        assert_eq!(of(libc::SYS_pwritev2, 0), None, "it has an offset");
        assert_eq!(of(libc::SYS_poll, 0), None);
    }
}
