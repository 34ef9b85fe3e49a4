//! Divides the free space of a filesystem among the backends on it. Each would otherwise report all of it, and `df`
//! would count it several times.

use qsfs_proto::api::BackendFacts;

/// The filesystem below a hosted backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FilesystemSpace {
    pub(crate) device: u64,
    pub(crate) free_bytes: u64,
}

/// Lowers the free space of the backends on each filesystem until their sum fits into it.
pub(crate) fn divide(probed: &[(BackendFacts, Option<FilesystemSpace>)]) -> Vec<BackendFacts> {
    let divided = |(facts, space): &(BackendFacts, Option<FilesystemSpace>)| {
        let Some(space) = space else {
            return facts.clone();
        };
        let sharing = probed
            .iter()
            .filter(|(_, other)| other.is_some_and(|other| other.device == space.device));
        let claimed: u128 = sharing.map(|(other, _)| u128::from(other.free_bytes)).sum();
        let part = u128::from(facts.free_bytes) * u128::from(space.free_bytes) / claimed.max(1);
        BackendFacts {
            free_bytes: facts.free_bytes.min(part.try_into().unwrap_or(u64::MAX)),
            ..facts.clone()
        }
    };
    probed.iter().map(divided).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_free_space_of_a_filesystem_is_reported_once() {
        let probed = [
            (50, 1, 60),
            (50, 1, 60),
            (60, 2, 60),
            (10, 3, 60),
            (20, 3, 60),
        ]
        .map(|(own, device, free_bytes)| {
            (
                BackendFacts {
                    free_bytes: own,
                    ..BackendFacts::default()
                },
                Some(FilesystemSpace { device, free_bytes }),
            )
        });
        assert_eq!(
            Vec::from_iter(divide(&probed).iter().map(|facts| facts.free_bytes)),
            [30, 30, 60, 10, 20]
        );
    }
}
