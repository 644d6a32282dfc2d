//! What many devices need, computed from what a few have cost.

use oncekey_cli::table::Table;
use oncekey_client::config::Demand;

use crate::{
    deployment::Publication,
    usage::{Cost, REPLICAS, to_f64},
    workload::Profile,
};

const MILLIONS: [u32; 3] = [1, 10, 100];
const HOUR_S: f64 = 60.0 * 60.0;

/// None unless the nodes ran on this machine. A device that polls does so every hour.
pub(crate) fn table(
    profile: Profile,
    publication: &Publication,
    contact: Cost,
    poll: Option<Cost>,
) -> Option<String> {
    let publish = publication.cost?;
    // Keys do not compress, so what the state engine lacks of them is in its memtables.
    let key_bytes = to_f64(profile.device_bytes());
    let device_bytes = publication.disk_bytes_per_device?.max(key_bytes);
    let daily_contacts = Demand::default().arrivals_per_day;

    let mut table = Table::new(&[
        "devices",
        "disk GB, all replicas",
        "first contacts/s",
        "cores for these",
        "cores for hourly syncs",
        "core hours to publish",
    ]);
    for millions in MILLIONS {
        let devices = f64::from(millions) * 1e6;
        let contacts_per_second = devices * f64::from(daily_contacts) / (24.0 * HOUR_S);
        table.row([
            format!("{millions} million"),
            format!("{:.0}", devices * device_bytes * f64::from(REPLICAS) / 1e9),
            format!("{contacts_per_second:.0}"),
            format!("{:.2}", contacts_per_second * contact.cpu_us / 1e6),
            poll.map_or("-".to_owned(), |poll| {
                format!("{:.2}", devices / HOUR_S * poll.cpu_us / 1e6)
            }),
            format!("{:.1}", devices * publish.cpu_us / 1e6 / HOUR_S),
        ]);
    }

    Some(format!(
        "Computed, not measured: all nodes together, with {:.0} kB and {daily_contacts} first contacts a day for each \
         device, without room for peaks, splits or compactions\n\n{table}",
        device_bytes / 1e3
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_follows_from_the_costs_of_one_device_and_one_first_contact() {
        let cost = |cpu_us| Cost { cpu_us, ..Cost::default() };
        let publication = Publication {
            server: String::new(),
            devices: 1,
            per_second: 100.0,
            cost: Some(cost(18_000.0)),
            client_cpu_us: None,
            disk_bytes_per_device: Some(80_000.0),
            peak_memory_bytes: None,
        };

        let table = table(Profile::Library, &publication, cost(1000.0), Some(cost(360.0))).unwrap();
        let last = Vec::from_iter(table.lines().last().unwrap().split_whitespace());
        assert_eq!(last, ["100", "million", "24000", "3472", "3.47", "10.00", "500.0"]);
    }
}
