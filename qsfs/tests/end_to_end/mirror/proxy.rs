//! A proxy before an S3 server, which counts the requests and can disturb them.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ProxyMode {
    #[default]
    Faithful,
    /// Every third request meets one of the [`FAULTS`].
    Faulty,
    /// Acts like a key that may not delete.
    DeniesDeletes,
    /// Refuses to deliver file contents.
    DeniesData,
    /// Answers that all file contents are archived, until the next upload of some.
    ArchivesData,
    /// Delivers only the spares of states, journals and checkpoints.
    DeniesOriginalNames,
    /// Delivers so many objects with file contents, and leaves the requests for others without an answer.
    HangsAfterData(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyFault {
    Status(&'static str),
    /// The connection is reset before the request is read.
    Reset,
    /// The server gets the request, and the client gets no answer.
    LostAnswer,
    HalfAnswer,
    /// A byte of an upload or of a download is changed.
    WrongByte,
}

const FAULTS: [ProxyFault; 6] = [
    ProxyFault::Status("429 Too Many Requests"),
    ProxyFault::WrongByte,
    ProxyFault::LostAnswer,
    ProxyFault::Status("503 Slow Down"),
    ProxyFault::Reset,
    ProxyFault::HalfAnswer,
];

/// The requests that have passed.
#[derive(Debug, Default)]
pub(super) struct ProxyTraffic {
    /// The method and the path of each.
    pub(super) requests: Vec<String>,
    pub(super) uploaded_bytes: usize,
    pub(super) downloaded_bytes: usize,
}

impl ProxyTraffic {
    pub(super) fn count(&self, method: &str, part: &str) -> usize {
        self.requests
            .iter()
            .filter(|line| line.starts_with(method) && line.contains(part))
            .count()
    }
}

#[derive(Default)]
struct ProxyState {
    mode: Mutex<ProxyMode>,
    traffic: Mutex<ProxyTraffic>,
    connections: AtomicUsize,
    delivered: Mutex<BTreeSet<String>>,
}

pub(super) struct FaultyProxy {
    pub(super) address: SocketAddr,
    state: Arc<ProxyState>,
}

impl FaultyProxy {
    /// Its threads end with the test.
    pub(super) fn start(server: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            state: Arc::default(),
        };
        let state = Arc::clone(&proxy.state);
        let server = server.to_owned();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let state = Arc::clone(&state);
                let server = server.clone();
                std::thread::spawn(move || state.serve(&client, &server));
            }
        });
        proxy
    }

    pub(super) fn set_mode(&self, mode: ProxyMode) {
        *self.state.mode.lock() = mode;
    }

    /// Returns the traffic since the last call.
    pub(super) fn take_traffic(&self) -> ProxyTraffic {
        std::mem::take(&mut self.state.traffic.lock())
    }
}

impl ProxyState {
    /// Serves one request, and closes the connection.
    fn serve(&self, mut client: &TcpStream, server: &str) -> io::Result<()> {
        let mode = *self.mode.lock();
        let number = self.connections.fetch_add(1, Ordering::Relaxed);
        let mut fault = (mode == ProxyMode::Faulty && number.is_multiple_of(3))
            .then(|| FAULTS[number / 3 % FAULTS.len()]);
        let mut reader = BufReader::new(client);
        let mut head = String::new();
        while reader.read_line(&mut head)? > 2 {}
        if fault == Some(ProxyFault::Reset) {
            return socket2::SockRef::from(client).set_linger(Some(std::time::Duration::ZERO));
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body)?;
        let request = head.split(" HTTP/").next().unwrap_or_default().to_owned();
        if (mode == ProxyMode::DeniesDeletes && request.starts_with("DELETE"))
            || (mode == ProxyMode::DeniesData && request.contains("/data-"))
            || (mode == ProxyMode::DeniesOriginalNames
                && (request.contains("/meta-") || request.contains("/states/0")))
        {
            fault = Some(ProxyFault::Status("403 Forbidden"));
        }
        if mode == ProxyMode::ArchivesData && request.contains("/data-") {
            if request.starts_with("GET") {
                let body = "<Error><Code>InvalidObjectState</Code></Error>";
                let head = "HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length";
                return write!(client, "{head}: {}\r\n\r\n{body}", body.len());
            }
            *self.mode.lock() = ProxyMode::Faithful;
        }
        if let ProxyMode::HangsAfterData(count) = mode
            && request.contains("/data-")
        {
            let mut delivered = self.delivered.lock();
            if delivered.len() >= count && !delivered.contains(&request) {
                drop(delivered);
                return io::copy(&mut reader, &mut io::sink()).map(drop);
            }
            delivered.insert(request.clone());
        }
        if let Some(ProxyFault::Status(status)) = fault {
            return write!(
                client,
                "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
            );
        }
        let spoils = fault == Some(ProxyFault::WrongByte);
        if let Some(last) = body
            .last_mut()
            .filter(|_| spoils && request.starts_with("PUT"))
        {
            *last ^= 1;
        }
        let mut upstream = TcpStream::connect(server)?;
        write!(upstream, "{}\r\nconnection: close\r\n\r\n", head.trim_end())?;
        upstream.write_all(&body)?;
        let mut answer = Vec::new();
        upstream.read_to_end(&mut answer)?;
        let is_download = request.starts_with("GET")
            && !request.contains('?')
            && answer.starts_with(b"HTTP/1.1 20");
        if let Some(last) = answer.last_mut().filter(|_| spoils && is_download) {
            *last ^= 1;
        }
        let mut traffic = self.traffic.lock();
        traffic.requests.push(request);
        traffic.uploaded_bytes += body.len();
        traffic.downloaded_bytes += answer.len();
        drop(traffic);
        match fault {
            Some(ProxyFault::LostAnswer) => Ok(()),
            Some(ProxyFault::HalfAnswer) => client.write_all(&answer[..answer.len() / 2]),
            _ => client.write_all(&answer),
        }
    }
}
