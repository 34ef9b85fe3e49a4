//! Chooses the pieces to request for one wanted data piece: that piece itself, or enough other pieces of its row to
//! reconstruct it. A pure function.
//!
//! Reconstruction takes `k` pieces. If the reader wants the rest of the row too, that costs no extra bytes, and the
//! backends that finish first are used. Otherwise reconstruction is chosen only to avoid a backend that is in trouble
//! or far slower than the others. Other homes are not asked while the client's own home has enough healthy disks.

use super::speeds::Speed;

/// How many times slower than the alternative a backend must be before it is avoided at the cost of extra bytes.
const SLOWER_FACTOR: f64 = 2.0;
/// Reconstruction must also save at least this time, so that jitter on a fast network changes nothing.
const SLOWER_MARGIN_S: f64 = 0.3;
/// The expected time of a slow backend is multiplied by this factor. Such a backend then gets only pieces that are
/// needed much later, because it adds little to the rate, and the reader would wait long for a piece that is late.
const SLOW_CAUTION: f64 = 3.0;
/// Time that reconstruction must save to be worth its processor time.
const RECONSTRUCTION_GAIN_MIN_S: f64 = 0.05;
/// Pieces of a backend with this capacity are requested directly, because decrypting then limits the reader as much as
/// the network does.
const FAST_BYTES_PER_S: f64 = 32e6;
/// A backend with a shorter round trip is in the client's own network. Other backends would add no uplink there, and
/// the disks would have to jump between scattered pieces.
const LOCAL_ROUND_TRIP_S: f64 = 0.002;
/// Pieces of such a backend are requested directly from this capacity on, and until its capacity is settled.
const LOCAL_BYTES_PER_S: f64 = 4e6;

/// The state of one piece of a row, from the view of the wanted piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Supply {
    /// The piece is in memory.
    Here,
    /// The piece is requested, or is chosen to be requested.
    Coming,
    /// The piece is requested, but is not worth waiting for.
    Late,
    /// The piece can be requested.
    Available,
    /// The piece is missing, damaged or unreachable.
    Failed,
}

/// The state of one piece of the row, and the speed and load of its backend.
#[derive(Debug, Clone, Copy)]
pub(super) struct Offer {
    pub(super) supply: Supply,
    pub(super) speed: Speed,
    /// Bytes that the backend has to deliver before a new request.
    pub(super) backlog_bytes: f64,
    /// Whether to request this piece only if no other source is left.
    pub(super) last_resort: bool,
}

impl Offer {
    /// Returns whether the backend is so fast that the piece should be requested directly, whatever the rest of its row
    /// offers.
    pub(super) fn is_obvious(&self) -> bool {
        let enough = match self.speed.round_trip_s < LOCAL_ROUND_TRIP_S {
            true if !self.speed.is_settled => 0.0,
            true => LOCAL_BYTES_PER_S,
            false => FAST_BYTES_PER_S,
        };
        let is_fast = self.speed.capacity >= enough && self.speed.round_trip_s < SLOWER_MARGIN_S;
        self.supply == Supply::Available && !self.last_resort && is_fast
    }
}

/// The possible sources of one wanted piece: all pieces of its row.
#[derive(Debug)]
pub(super) struct RowOffers {
    /// One offer for each shard, in the order of the shards.
    pub(super) offers: Vec<Offer>,
    /// Number of pieces that a reconstruction needs.
    pub(super) data_shards: usize,
    /// Number of wanted data pieces of the row whose supply is neither `Supply::Here` nor `Supply::Coming`.
    pub(super) open_wants: usize,
    pub(super) piece_bytes: f64,
    pub(super) link_bytes_per_s: f64,
}

impl RowOffers {
    /// Makes the remote backends a last resort, if the row can be completed without them.
    pub(super) fn preferring_home(mut self) -> Self {
        let shards = 0..self.offers.len();
        let remote = shards
            .clone()
            .filter(|shard| self.offers[*shard].speed.is_remote);
        let Some(remote_s) = remote
            .map(|shard| self.alone_s(shard))
            .min_by(f64::total_cmp)
        else {
            return self;
        };
        let needs_no_link = |shard: &usize| {
            let Offer {
                supply,
                speed,
                last_resort,
                ..
            } = self.offers[*shard];
            // A healthy disk that seeks for small reads has a low rate too, but answers each of them quickly.
            let is_sick = speed.is_settled
                && speed.capacity < LOCAL_BYTES_PER_S
                && self.alone_s(*shard) > remote_s + SLOWER_MARGIN_S;
            match supply {
                Supply::Here => true,
                Supply::Coming | Supply::Available => !(speed.is_remote || last_resort || is_sick),
                Supply::Late | Supply::Failed => false,
            }
        };
        if shards.filter(needs_no_link).count() >= self.data_shards {
            for offer in &mut self.offers {
                offer.last_resort |= offer.speed.is_remote;
            }
        }
        self
    }

    /// Returns the shards whose pieces must be requested to obtain the piece of shard `wanted`, or `None` if too few
    /// shards are left.
    pub(super) fn choose(&self, wanted: usize) -> Option<Vec<usize>> {
        let direct = &self.offers[wanted];
        let expected = self.count(Supply::Here) + self.count(Supply::Coming);
        let missing = self.data_shards.saturating_sub(expected);
        if missing == 0 || matches!(direct.supply, Supply::Here | Supply::Coming) {
            return Some(Vec::new());
        }
        let is_fit = direct.supply == Supply::Available && !direct.last_resort;
        let mut others = self.ranked_others(wanted);
        let good = others.get(missing - 1).copied();
        let good = good.filter(|last| !self.offers[*last].last_resort);
        let reconstruct = match (direct.supply, good) {
            (Supply::Available, Some(last)) if is_fit => match missing <= self.open_wants {
                true => self.finish_s(last) + RECONSTRUCTION_GAIN_MIN_S < self.finish_s(wanted),
                false => self.is_slow(wanted),
            },
            (_, Some(_)) => true,
            (Supply::Available, None) => false,
            (Supply::Late, None) => return Some(Vec::new()),
            (_, None) => {
                let missing = missing.saturating_sub(self.count(Supply::Late));
                return others.get(..missing).map(<[usize]>::to_vec);
            }
        };
        others.truncate(missing);
        Some(if reconstruct { others } else { vec![wanted] })
    }

    /// Returns whether reconstruction would be much faster than a new request for the piece of this shard.
    fn is_slow(&self, shard: usize) -> bool {
        self.is_outpaced(
            shard,
            self.offers[shard].speed.round_trip_s,
            self.piece_bytes,
        )
    }

    /// Whether the piece of a shard can be reconstructed from the rest of the row much sooner than its backend delivers
    /// it. The backend begins to send after `delay_s`, and has to send `left_bytes` until the piece is complete.
    pub(super) fn is_outpaced(&self, shard: usize, delay_s: f64, left_bytes: f64) -> bool {
        let seconds = delay_s + left_bytes / self.offers[shard].speed.capacity;
        if seconds <= SLOWER_MARGIN_S {
            return false;
        }
        let mut times = Vec::new();
        let mut expected = 0;
        for (other, offer) in self.offers.iter().enumerate() {
            match offer.supply {
                _ if other == shard => continue,
                Supply::Here => times.push(0.0),
                Supply::Coming | Supply::Available if !offer.last_resort => {
                    times.push(self.alone_s(other));
                }
                _ => continue,
            }
            expected += usize::from(offer.supply != Supply::Available);
        }
        times.sort_by(f64::total_cmp);
        // Other backends do not help if the client's link is the limit. Pieces that are wanted anyway add no load.
        let requests = self.data_shards.saturating_sub(expected);
        let extra = requests.saturating_sub(self.open_wants.max(1));
        let link_s = (left_bytes + extra as f64 * self.piece_bytes) / self.link_bytes_per_s;
        times
            .get(self.data_shards - 1)
            .is_some_and(|slowest| seconds > SLOWER_FACTOR * slowest.max(link_s) + SLOWER_MARGIN_S)
    }

    /// The other shards that can be requested, the best one first.
    fn ranked_others(&self, wanted: usize) -> Vec<usize> {
        let mut ranked: Vec<_> = (0..self.offers.len())
            .filter(|shard| *shard != wanted && self.offers[*shard].supply == Supply::Available)
            .map(|shard| (shard, self.finish_s(shard)))
            .collect();
        let last_resort = |shard: &usize| self.offers[*shard].last_resort;
        ranked.sort_by(|(a, a_s), (b, b_s)| {
            last_resort(a).cmp(&last_resort(b)).then(a_s.total_cmp(b_s))
        });
        ranked.into_iter().map(|(shard, _)| shard).collect()
    }

    /// Number of pieces with this supply.
    pub(super) fn count(&self, supply: Supply) -> usize {
        let offers = self.offers.iter();
        offers.filter(|offer| offer.supply == supply).count()
    }

    /// Time until a new request would be answered, behind the backend's backlog.
    fn finish_s(&self, shard: usize) -> f64 {
        let offer = &self.offers[shard];
        let caution = if self.is_slow(shard) {
            SLOW_CAUTION
        } else {
            1.0
        };
        let sending_s = (offer.backlog_bytes + self.piece_bytes) / offer.speed.pace;
        caution * (offer.speed.round_trip_s + sending_s)
    }

    /// Time that a request would take without any other transfer.
    fn alone_s(&self, shard: usize) -> f64 {
        let speed = &self.offers[shard].speed;
        speed.round_trip_s + self.piece_bytes / speed.capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row at 2+2 whose shards 0 and 2 are at home.
    fn row(piece_bytes: f64, change_first: impl FnOnce(&mut Offer)) -> RowOffers {
        let offer = |is_remote| {
            let (round_trip_s, rate) = if is_remote {
                (0.02, 12e6)
            } else {
                (0.0002, 80e6)
            };
            let speed = Speed {
                round_trip_s,
                pace: rate,
                capacity: rate,
                is_settled: true,
                partial_bytes: 0.0,
                silent: false,
                avoided: false,
                is_remote,
            };
            Offer {
                supply: Supply::Available,
                speed,
                backlog_bytes: 0.0,
                last_resort: false,
            }
        };
        let mut offers = [false, true, false, true].map(offer).to_vec();
        change_first(&mut offers[0]);
        RowOffers {
            offers,
            data_shards: 2,
            open_wants: 1,
            piece_bytes,
            link_bytes_per_s: 160e6,
        }
        .preferring_home()
    }

    fn slow_down(offer: &mut Offer) {
        offer.speed.pace = 1e6;
        offer.speed.capacity = 1e6;
    }

    #[test]
    fn a_remote_piece_is_reconstructed_at_home_also_from_busy_disks() {
        assert_eq!(row(1e6, |_| {}).choose(1), Some(vec![0, 2]));
        assert_eq!(
            row(1e6, |offer| offer.backlog_bytes = 1e9).choose(1),
            Some(vec![2, 0])
        );
        assert_eq!(row(64e3, slow_down).choose(1), Some(vec![2, 0]));
    }

    #[test]
    fn a_sick_disk_at_home_is_avoided() {
        assert_eq!(row(1e6, slow_down).choose(0), Some(vec![2, 1]));
        assert_eq!(row(1e6, slow_down).choose(1), Some(vec![1]));
        assert_eq!(
            row(1e6, |offer| offer.last_resort = true).choose(0),
            Some(vec![2, 1])
        );
        assert_eq!(
            row(1e6, |offer| offer.supply = Supply::Late).choose(0),
            Some(vec![2, 1])
        );
    }
}
