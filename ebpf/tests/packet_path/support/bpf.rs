//! The programs as the kernel has them: loaded, fed with maps, run on single packets.
#![expect(unsafe_code, reason = "bpf(2) takes raw pointers")]

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Mutex;

use aya::maps::Map;
use aya::programs::{ProgramError, SchedClassifier, Xdp};
use aya::{Ebpf, EbpfLoader};
use clustermesh_ebpf::Features;
use clustermesh_ebpf_abi::{
    Address, BLOCK_BASE_BITS, BackendKey, BackendValue, BlockKey, BlockValue, ConnectionKey,
    ConnectionValue, DropReason, EGRESS_BASE_BITS, EgressKey, EgressValue, EndpointValue,
    FrontendKey, FrontendValue, IPCACHE_PREFIX_BASE_BITS, InterfaceValue, IpcacheKey, IpcacheValue,
    MaglevValue, MeshKey, MeshValue, NodeAddressValue, NodeConfig, NodeValue, OutsideValue,
    PolicedValue, PolicyKey, PolicyValue, SentValue, SourceValue, TrafficPath, TrafficValue,
    WireTraffic, v4_mapped,
};

const OBJECT: &[u8] = include_bytes!(env!("CLUSTERMESH_BPF_OBJECT"));

const BPF_MAP_LOOKUP_ELEM: libc::c_long = 1;
const BPF_MAP_UPDATE_ELEM: libc::c_long = 2;
const BPF_MAP_DELETE_ELEM: libc::c_long = 3;
const BPF_PROG_TEST_RUN: libc::c_long = 10;
/// Room for what a program makes of a packet.
const PACKET_BYTES_MAX: usize = 4096;
/// `struct __sk_buff`: words, and the places of some.
const SKB_CONTEXT_WORDS: usize = 48;
const SKB_MARK_WORD: usize = 2;
const SKB_INGRESS_IFINDEX_WORD: usize = 9;
const SKB_GSO_SIZE_WORD: usize = 44;

/// Bytes of a value of the ABI.
pub fn bytes_of<T: Copy>(value: &T) -> &[u8] {
    // SAFETY: the ABI's types have no implicit padding; the slice lives as long as the value.
    unsafe { std::slice::from_raw_parts(std::ptr::from_ref(value).cast(), size_of::<T>()) }
}

/// The value of the ABI that has these bytes.
pub fn value_of<T: Copy>(bytes: &[u8]) -> T {
    assert!(bytes.len() >= size_of::<T>());
    // SAFETY: enough bytes, and the ABI's types are plain integers.
    unsafe { bytes.as_ptr().cast::<T>().read_unaligned() }
}

/// An address as the maps have it.
pub fn mapped(address: IpAddr) -> Address {
    match address {
        IpAddr::V4(v4) => v4_mapped(v4.octets()),
        IpAddr::V6(v6) => v6.octets(),
    }
}

/// A literal as the maps have it.
pub fn addr(text: &str) -> Address {
    mapped(text.parse().expect("an address"))
}

/// Fails loudly without the rights that every test here needs.
pub fn require_root() {
    // SAFETY: takes nothing.
    let user = unsafe { libc::geteuid() };
    assert!(
        user == 0,
        "these tests load kernel programs: run them as root"
    );
}

/// Result of a program for one packet.
pub struct Outcome {
    /// `TC_ACT_*`.
    pub verdict: i32,
    /// The packet afterwards.
    pub packet: Vec<u8>,
    /// Its mark afterwards.
    pub mark: u32,
}

/// Attempts to load a program. The verifier gives up with EAGAIN when a signal comes; libbpf repeats it as often.
const LOAD_ATTEMPTS_MAX: usize = 5;

fn load(program: &mut SchedClassifier) -> Result<(), ProgramError> {
    for _ in 1..LOAD_ATTEMPTS_MAX {
        match program.load() {
            Err(ProgramError::LoadError { io_error, .. })
                if io_error.raw_os_error() == Some(libc::EAGAIN) => {}
            done => return done,
        }
    }
    program.load()
}

/// The packet programs with maps of their own. Each is loaded when a test first needs it: the verifier takes a while.
pub struct Datapath(Mutex<Ebpf>);

impl Datapath {
    /// Makes the maps.
    pub fn load() -> Self {
        Self::load_setting(None)
    }

    /// The same, for programs in which this load-time constant is 1.
    pub fn load_setting(constant: Option<&str>) -> Self {
        require_root();
        let mut aligned = vec![0_u64; OBJECT.len().div_ceil(8)];
        // SAFETY: the buffer is at least as long as the object.
        let object = unsafe {
            std::ptr::copy_nonoverlapping(
                OBJECT.as_ptr(),
                aligned.as_mut_ptr().cast(),
                OBJECT.len(),
            );
            std::slice::from_raw_parts(aligned.as_ptr().cast::<u8>(), OBJECT.len())
        };
        let constants = Features::probe().constants();
        let mut loader = EbpfLoader::new();
        if let Some(name) = constant {
            loader.override_global(name, &1_u8, true);
        }
        for (name, value) in &constants {
            loader.override_global(name, value, true);
        }
        Self(Mutex::new(loader.load(object).expect("the object loads")))
    }

    /// Calls `with` with a loaded program.
    pub fn program<T>(&self, name: &str, with: impl FnOnce(&mut SchedClassifier) -> T) -> T {
        let mut ebpf = self.0.lock().expect("no test failed");
        let program: &mut SchedClassifier = ebpf
            .program_mut(name)
            .expect(name)
            .try_into()
            .expect("a tc program");
        if program.fd().is_err() {
            load(program).unwrap_or_else(|error| panic!("{name}: {error:#?}"));
        }
        with(program)
    }

    /// Takes a map out, to use it by aya's types.
    pub fn take_map(&self, name: &str) -> Map {
        let mut ebpf = self.0.lock().expect("no test failed");
        ebpf.take_map(name).expect(name)
    }

    fn map_fd(&self, name: &str) -> RawFd {
        let ebpf = self.0.lock().expect("no test failed");
        match ebpf.map(name).expect(name) {
            Map::Array(data)
            | Map::HashMap(data)
            | Map::LpmTrie(data)
            | Map::LruHashMap(data)
            | Map::PerCpuArray(data)
            | Map::PerCpuHashMap(data)
            | Map::RingBuf(data) => data.fd().as_fd().as_raw_fd(),
            other => panic!("{name}: {other:?}"),
        }
    }

    /// Writes an entry of any map.
    pub fn update<K: Copy, V: Copy>(&self, map: &str, key: &K, value: &V) {
        let mut attributes = MapAttributes::new(
            self.map_fd(map),
            bytes_of(key),
            bytes_of(value).as_ptr() as u64,
        );
        call(BPF_MAP_UPDATE_ELEM, &mut attributes)
            .unwrap_or_else(|error| panic!("update of {map}: {error}"));
    }

    /// Marks slots in the filter of moved connections' ports.
    pub fn mark_moved(&self, slots: &[u32]) {
        for slot in slots {
            self.update("MOVED_PORTS", slot, &1_u32);
        }
    }

    /// The node's settings.
    pub fn set_config(&self, config: &NodeConfig) {
        self.update("CONFIG", &0_u32, config);
    }

    /// The node's address towards peers in other networks.
    pub fn set_tunnel_address(&self, octets: [u8; 4]) {
        self.update("TUNNEL_ADDRESS", &0_u32, &u32::from_ne_bytes(octets));
    }

    /// The device behind which the proxy runs.
    pub fn set_proxy(&self, ifindex: u32) {
        self.update("PROXY", &0_u32, &ifindex);
    }

    /// A local endpoint.
    pub fn set_endpoint(&self, address: Address, value: &EndpointValue) {
        self.update("ENDPOINTS", &address, value);
    }

    /// Addresses and identity with which an interface may send.
    pub fn set_interface(&self, ifindex: u32, value: &InterfaceValue) {
        self.update("INTERFACES", &ifindex, value);
    }

    /// Makes an interface that of no pod.
    pub fn remove_interface(&self, ifindex: u32) {
        let mut attributes = MapAttributes::new(self.map_fd("INTERFACES"), bytes_of(&ifindex), 0);
        call(BPF_MAP_DELETE_ELEM, &mut attributes).expect("the interface is known");
    }

    /// Identity and node of a prefix.
    pub fn set_ipcache(&self, address: Address, bits: u32, identity: u32, node_index: u32) {
        let key = IpcacheKey {
            prefix_len_bits: IPCACHE_PREFIX_BASE_BITS + bits,
            cluster_id_be: [0; 2],
            reserved: [0; 2],
            address,
        };
        self.update(
            "IPCACHE",
            &key,
            &IpcacheValue {
                identity,
                node_index,
            },
        );
    }

    /// A prefix of the mesh.
    pub fn set_mesh(&self, address: Address, prefix_len_bits: u32, flags: u32) {
        let key = MeshKey {
            prefix_len_bits,
            address,
        };
        self.update("MESH", &key, &MeshValue { flags });
    }

    /// Puts pods of an identity under policies; `flags` are `POLICED_*` bits.
    pub fn set_policed(&self, identity: u32, flags: u32) {
        self.update("POLICED", &identity, &PolicedValue { flags });
    }

    /// Gives a pod a quota slot, and that a ceiling.
    pub fn set_quota(&self, pod: Address, slot: u32, ceiling: u32) {
        self.update("QUOTA_SLOT_OF", &pod, &slot);
        self.update("QUOTA_CEILINGS", &slot, &ceiling);
    }

    /// Something that a policy allows.
    pub fn allow(&self, key: &PolicyKey) {
        self.update("POLICIES", key, &PolicyValue::ALLOW);
    }

    /// A range of addresses that policies of an identity name, and what entries call it.
    pub fn set_block(&self, own: u32, prefix: (Address, u32), other: u32) {
        let key = BlockKey {
            prefix_len_bits: BLOCK_BASE_BITS + prefix.1,
            own,
            address: prefix.0,
        };
        self.update("BLOCKS", &key, &BlockValue { other });
    }

    /// A connection of a pod, in one of the maps for them.
    pub fn set_connection(&self, map: &str, key: &ConnectionKey, value: &ConnectionValue) {
        self.update(map, key, value);
    }

    /// Whether one of these maps has a connection.
    pub fn has_connection(&self, map: &str, key: &ConnectionKey) -> bool {
        self.connection(map, key).is_some()
    }

    /// A connection's entry in one of these maps.
    pub fn connection(&self, map: &str, key: &ConnectionKey) -> Option<ConnectionValue> {
        self.lookup(map, key, ConnectionValue::default())
    }

    /// Reads an entry of any map into `value`.
    pub fn lookup<K: Copy, V: Copy>(&self, map: &str, key: &K, mut value: V) -> Option<V> {
        let mut attributes =
            MapAttributes::new(self.map_fd(map), bytes_of(key), (&raw mut value) as u64);
        let found = call(BPF_MAP_LOOKUP_ELEM, &mut attributes);
        found.is_ok().then_some(value)
    }

    /// By which gateway pods of an identity reach the addresses below a prefix.
    pub fn set_egress(&self, identity: u32, prefix: (Address, u32), value: &EgressValue) {
        let key = EgressKey {
            prefix_len_bits: EGRESS_BASE_BITS + prefix.1,
            identity,
            address: prefix.0,
        };
        self.update("EGRESS", &key, value);
    }

    /// An address under which connections leave by this gateway.
    pub fn set_source(&self, source: &SourceValue) {
        self.update("SOURCES", &source.key, source);
    }

    /// A service's virtual address, and its backends in a list of that number.
    pub fn set_service(&self, service: &FrontendKey, list_id: u32, backends: &[(Address, u16)]) {
        self.set_service_with(service, list_id, backends, 0);
    }

    /// As [`Self::set_service`], with `FRONTEND_*` bits.
    pub fn set_service_with(
        &self,
        service: &FrontendKey,
        list_id: u32,
        backends: &[(Address, u16)],
        flags: u16,
    ) {
        for (slot, (address, port)) in (0..).zip(backends) {
            let value = BackendValue {
                frontend_tag: service.tag(),
                address: *address,
                port_be: port.to_be_bytes(),
                cluster_id: 1,
            };
            self.update("BACKENDS", &BackendKey { list_id, slot }, &value);
        }
        let value = FrontendValue {
            list_id,
            backend_count: backends.len() as u16,
            flags,
        };
        self.update("FRONTENDS", service, &value);
    }

    /// Leads a node port or another address to a service. `source` is the address of this node that stands for clients;
    /// `flags` are `OUTSIDE_*` bits.
    pub fn set_outside(
        &self,
        frontend: &FrontendKey,
        service: &FrontendKey,
        source: Address,
        flags: u32,
    ) {
        let value = OutsideValue {
            frontend_tag: frontend.tag(),
            service: *service,
            source,
            flags,
        };
        self.update("OUTSIDE", frontend, &value);
    }

    /// Table that decides which backends of a list take connections from outside.
    pub fn set_maglev(&self, list_id: u32, table: &MaglevValue) {
        self.update("MAGLEV", &list_id, table);
    }

    /// A node and the address from which it sends.
    pub fn set_node(&self, index: u32, node: &NodeValue) {
        self.update("NODES", &index, node);
        self.set_node_address(node.endpoint, index);
    }

    /// An address from which a node sends.
    pub fn set_node_address(&self, address: Address, node_index: u32) {
        self.update("NODE_ADDRESSES", &address, &NodeAddressValue { node_index });
    }

    fn lookup_per_cpu(&self, map: &str, index: u32, slot_bytes: usize) -> Vec<u8> {
        let cpus = aya::util::nr_cpus().expect("number of CPUs");
        let mut values = vec![0_u8; cpus.get() as usize * slot_bytes];
        let key = index.to_ne_bytes();
        let mut attributes = MapAttributes::new(self.map_fd(map), &key, values.as_mut_ptr() as u64);
        call(BPF_MAP_LOOKUP_ELEM, &mut attributes)
            .unwrap_or_else(|error| panic!("look-up in {map}: {error}"));
        values
    }

    /// Packets dropped for a reason.
    pub fn drops(&self, reason: DropReason) -> u64 {
        self.lookup_per_cpu("DROPS", reason as u32, 8)
            .chunks(8)
            .map(value_of::<u64>)
            .sum()
    }

    /// Packets dropped for any reason, by name, without those that are zero.
    pub fn all_drops(&self) -> Vec<(&'static str, u64)> {
        DropReason::ALL
            .into_iter()
            .map(|r| (r.name(), self.drops(r)))
            .filter(|(_, n)| *n != 0)
            .collect()
    }

    /// Traffic on a path.
    pub fn traffic(&self, path: TrafficPath) -> TrafficValue {
        self.traffic_in(path as u32)
    }

    /// Traffic by what it was on the wire.
    pub fn wire(&self, kind: WireTraffic) -> TrafficValue {
        self.traffic_in(kind as u32)
    }

    /// Bytes sent to the node with that index.
    pub fn sent_to(&self, node_index: u32) -> SentValue {
        let values = self.lookup_per_cpu("NODE_SENT", node_index, size_of::<SentValue>());
        values
            .chunks(size_of::<SentValue>())
            .map(value_of::<SentValue>)
            .fold(SentValue::default(), |sum, one| SentValue {
                encrypted_bytes: sum.encrypted_bytes + one.encrypted_bytes,
                clear_bytes: sum.clear_bytes + one.clear_bytes,
            })
    }

    fn traffic_in(&self, slot: u32) -> TrafficValue {
        let values = self.lookup_per_cpu("TRAFFIC", slot, size_of::<TrafficValue>());
        values
            .chunks(size_of::<TrafficValue>())
            .map(value_of::<TrafficValue>)
            .fold(TrafficValue::default(), |sum, one| TrafficValue {
                packets: sum.packets + one.packets,
                bytes: sum.bytes + one.bytes,
            })
    }

    /// Runs a program on a packet as if it came in on the loopback device (index 1).
    pub fn run(&self, program: &str, packet: &[u8]) -> Outcome {
        self.run_segments(program, packet, 0)
    }

    /// As [`Self::run`], for an offloaded packet with segments of that size, 0 = an ordinary one.
    pub fn run_segments(&self, program: &str, packet: &[u8], segment_bytes: u32) -> Outcome {
        let context = Context {
            segment_bytes,
            ..Context::default()
        };
        self.run_with(program, packet, context)
    }

    /// As [`Self::run`], for a packet of a socket with that mark.
    pub fn run_marked(&self, program: &str, packet: &[u8], mark: u32) -> Outcome {
        let context = Context {
            mark,
            ..Context::default()
        };
        self.run_with(program, packet, context)
    }

    /// As [`Self::run`], with what the kernel says of the packet.
    pub fn run_with(&self, program: &str, packet: &[u8], said: Context) -> Outcome {
        let program_fd = self.program(program, |program| {
            program.fd().expect("loaded").as_fd().as_raw_fd()
        });
        let mut context = [0_u32; SKB_CONTEXT_WORDS];
        context[SKB_GSO_SIZE_WORD] = said.segment_bytes;
        context[SKB_MARK_WORD] = said.mark;
        context[SKB_INGRESS_IFINDEX_WORD] = said.came_in_on;
        test_run(program_fd, packet, &mut context)
    }

    /// Runs the XDP program on a frame as if it came in on that device. It needs Linux 5.15.
    pub fn run_xdp(&self, packet: &[u8], ifindex: u32) -> Outcome {
        let mut ebpf = self.0.lock().expect("no test failed");
        let program = ebpf.program_mut("from_driver").expect("in the object");
        let program: &mut Xdp = program.try_into().expect("an XDP program");
        if program.fd().is_err() {
            program.load().unwrap_or_else(|error| panic!("{error}"));
            // That gives a veth its queue.
            program
                .attach(ifindex, aya::programs::XdpMode::Driver)
                .expect("veth has native XDP");
        }
        let mut context = [0, packet.len() as u32, 0, ifindex, 0, 0];
        test_run(
            program.fd().expect("loaded").as_fd().as_raw_fd(),
            packet,
            &mut context,
        )
    }
}

fn test_run(program_fd: RawFd, packet: &[u8], context: &mut [u32]) -> Outcome {
    let mut output = vec![0_u8; PACKET_BYTES_MAX];
    let mut attributes = TestRunAttributes {
        program_fd: program_fd as u32,
        data_size_in: packet.len() as u32,
        data_size_out: output.len() as u32,
        data_in: packet.as_ptr() as u64,
        data_out: output.as_mut_ptr() as u64,
        context_size_in: size_of_val(context) as u32,
        context_size_out: size_of_val(context) as u32,
        context_in: context.as_ptr() as u64,
        context_out: context.as_mut_ptr() as u64,
        repeat: 1,
        ..TestRunAttributes::default()
    };
    call(BPF_PROG_TEST_RUN, &mut attributes).unwrap_or_else(|error| {
        panic!("the kernel does not run the program on {packet:x?}: {error}")
    });
    output.truncate(attributes.data_size_out as usize);
    Outcome {
        verdict: attributes.verdict as i32,
        packet: output,
        mark: context[SKB_MARK_WORD],
    }
}

/// The kernel's data about a packet; zeros = nothing special.
#[derive(Clone, Copy, Default)]
pub struct Context {
    /// Size of an offloaded packet's segments, bytes.
    pub segment_bytes: u32,
    /// Mark of its socket.
    pub mark: u32,
    /// Index of the device on which it came to this machine.
    pub came_in_on: u32,
}

#[repr(C)]
struct MapAttributes {
    map_fd: u32,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

impl MapAttributes {
    fn new(map_fd: RawFd, key: &[u8], value: u64) -> Self {
        Self {
            map_fd: map_fd as u32,
            padding: 0,
            key: key.as_ptr() as u64,
            value,
            flags: 0,
        }
    }
}

#[repr(C)]
#[derive(Default)]
struct TestRunAttributes {
    program_fd: u32,
    verdict: u32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
    context_size_in: u32,
    context_size_out: u32,
    context_in: u64,
    context_out: u64,
    flags: u32,
    cpu: u32,
    batch_size: u32,
    padding: u32,
}

fn call<T>(command: libc::c_long, attributes: &mut T) -> std::io::Result<()> {
    // SAFETY: the attributes have the layout of the command and name buffers that outlive the call.
    let status = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_mut(attributes),
            size_of::<T>() as libc::c_ulong,
        )
    };
    if status < 0 {
        Err(std::io::Error::last_os_error())
    } else {
        Ok(())
    }
}
