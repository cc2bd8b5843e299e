// Look up names as Rust programs do (std::net), and print one line of JSON for each.
use std::net::ToSocketAddrs;
use std::time::Instant;

fn main() {
    for name in std::env::args().skip(1) {
        let start = Instant::now();
        let (records, error) = match (name.as_str(), 80).to_socket_addrs() {
            Ok(addresses) => (addresses.map(|address| format!("\"{}\"", address.ip())).collect(), String::new()),
            Err(error) if error.to_string().ends_with("Name or service not known") => (vec![], "not found".into()),
            Err(error) => (vec![], error.to_string().replace('"', "'")),
        };
        let records: Vec<String> = records;
        println!(
            "{{\"name\": \"{name}\", \"records\": [{}], \"error\": \"{error}\", \"seconds\": {:.3}}}",
            records.join(", "),
            start.elapsed().as_secs_f64()
        );
    }
}
