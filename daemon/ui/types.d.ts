/** What `h` accepts as content. */
type Child = Node | string | null | undefined | false | Child[];

/** The place of the current view on the page. */
interface View {
  /** Ends with the view. */
  signal: AbortSignal;
  /** The parameters in the address, such as a search. */
  query: URLSearchParams;
  /** Whether the name in the address stands for all keys that begin with it. */
  isPrefix: boolean;
  /** The address of this view with other parameters. An empty one is left out. */
  at(parameters: Record<string, string>): string;
  /** Changes the parameters in the address, so that "back" leads here again. */
  keep(parameters: Record<string, string>): void;
  /** Draws the view, or changes what is different. */
  show(...children: Child[]): void;
  /** Shows why the view cannot be drawn. */
  fail(error: unknown): void;
  /** Draws the last data again. */
  redraw(): void;
  /** Loads the data again at once. */
  again(): void;
}

/** Reads the data of one refresh of a view. */
interface Reader {
  /** Reads the main response of the view. After the first time, it waits for a change. */
  watch(path: string): Promise<Answer<any>>;
  get(path: string): Promise<Answer<any>>;
  signal: AbortSignal;
}

/** A write, with the words for its outcomes. */
interface Write {
  /** Such as "Saving it". */
  progress: string;
  done(): Child;
  /** Such as "Not saved". */
  failed: string;
  /** Returns whether the condition of the write has held. */
  send(): Promise<boolean>;
  /** Asks the leader whether the data is as the write would leave it. */
  isDone(): Promise<boolean>;
  /** Runs if the write takes effect after it was reported as not done. */
  afterLateArrival?(): void;
}

type StateKind = 'bad' | 'warn' | 'good' | 'unknown';

interface Sorter {
  /** Returns the head of a column with its button, or `null` if the column has no order. */
  head(tag: string, column: string): HTMLElement | null;
}

interface RequestOptions {
  method?: string;
  body?: BodyInit;
  signal?: AbortSignal;
  token?: string;
  /** Whether the answer comes from a linked datacenter, and so says nothing about the leader of this one. */
  isLinked?: boolean;
  /** The response to the same read that the view shows. During an outage, an older one does not replace it. */
  previous?: Answer<any>;
}

interface AccessMode {
  mode: 'off' | 'watch' | 'on';
  cluster_mark: string;
}

/** An answer of the API. */
interface Answer<T> {
  data: T;
  /** Whether the visitor may not see all of it. */
  filtered: boolean;
  /** The index to wait for, or 0 if the answer has none. */
  index: number;
  headers: Headers;
  /** Why the data may be old. */
  outage: Outage | null;
}

/** A reason why data may be out of date. */
interface Outage {
  /** The time of the newest data. */
  since: number;
  cause: 'silent' | 'no-leader' | 'cut-off' | 'link' | 'failure';
  /** The error, if a request has failed. */
  text?: string;
}

interface Writer {
  kind: 'token' | 'user' | 'node' | 'restore' | 'unknown';
  id: string;
  name: string;
}

interface OldValue {
  index: number;
  time: number;
  writer: Writer;
  flags: string;
  size: number;
  /** Base64. Absent in lists, and if the value is long. */
  value?: string | null;
}

interface Change {
  key: string;
  index: number;
  time: number;
  writer: Writer;
  kind: 'created' | 'changed' | 'deleted';
  /** It stands for quick writes by one client, whose old values were dropped. */
  merged?: boolean;
  old?: OldValue | null;
  group?: ChangeGroup;
}

/** What one client changed within a minute in one top-level folder, or deleted at once. */
interface ChangeGroup {
  keys: number;
  /** How many of them are new, if others were changed. */
  created?: number;
  /** The first ones. */
  names: string[];
  folder: string;
  oldest: { index: number; key: string };
}

interface KeyHistory {
  enabled: boolean;
  why_not: string | null;
  changes: Change[];
}

interface Problem {
  id: string;
  kind: 'service' | 'host' | 'member' | 'quorum' | 'backup' | 'certificate' | 'maintenance' | 'notification';
  severity: 'critical' | 'warning';
  name: string;
  hosts: string[];
  count: number;
  total: number;
  output: string;
  since: number | null;
  text: string;
  /** What fails, where, and what else fails because of it. */
  title?: string;
  cause?: string;
  /** The next step for an operator. */
  next?: string;
  step?: { advice: string; host: string; command: string };
  /** Why it is a problem. */
  reason?: string;
  runbook?: string;
  /** The id of the problem that is the cause. */
  explained_by?: string | null;
}

interface Problems {
  /** The answer in one sentence. */
  headline: string;
  /** Maintenance that hurts nobody. */
  planned?: Problem[];
  /** What the visitor may not see. */
  hidden?: { what: string; right: string }[];
  /** What nobody knows now, in sentences. */
  unknown?: string[];
  count: number;
  problems: Problem[];
  cluster: {
    /** `null`: the visitor may not read it, and neither the leader nor the backups. */
    id: string | null;
    name: string;
    members: number;
    working: number;
    may_fail: number;
    leader: string | null;
    last_backup: number | null;
    last_backup_test: number | null;
    acl: 'off' | 'watch' | 'on';
    /** Absent if there are none, or the visitor may not read them. */
    links?: LinkInfo[];
  };
  changes: Change[];
}

/** The links between this cluster and another one. */
interface LinkInfo {
  datacenter: string;
  outgoing: { servers: LinkHealth[] } | null;
  incoming: object | null;
}

/** One server's connection to another datacenter. */
interface LinkHealth {
  server: string;
  state: string;
  round_trip_ms: number | null;
}

interface Entry {
  name: string;
  key: string;
  is_folder: boolean;
  size: number;
  preview: string | null;
  flags: string;
  index: number;
  time: number | null;
  writer: Writer | null;
  lock: string | null;
  without_history?: true;
}

/** Of a key in a linked datacenter, only the name is known. */
type ListedKey = Pick<Entry, 'key' | 'is_folder'> & Partial<Entry>;

interface Level {
  entries: ListedKey[];
  next: string | null;
}

interface KeyValue {
  Key: string;
  Value: string | null;
  Flags: string;
  ModifyIndex: number;
  Session?: string;
}

interface ServiceRow {
  name: string;
  passing: number;
  warning: number;
  critical: number;
  standby: number;
  unchecked?: true;
  failing_since?: number;
  tags: string[];
}

interface HostRow {
  name: string;
  address: string;
  status: string;
  services: number;
  kind: 'server' | 'agent' | 'external';
  silent: boolean;
  /** The applications that an agent was granted. */
  apps?: string[];
  unchecked?: true;
  /** Only of agents. */
  version?: string;
}

interface Check {
  CheckID: string;
  Name: string;
  Status: string;
  Output: string;
  Notes: string;
  ServiceID: string;
  ServiceName: string;
}

type Metadata = Record<string, string> | null;

interface Instance {
  Node: { Node: string; Address: string; Meta: Metadata };
  Service: { ID: string; Service: string; Address: string; Port: number; Tags: string[] | null; Meta: Metadata };
  Checks: Check[];
  State: 'active' | 'standby' | 'failed' | 'maintenance' | 'stopped';
  FailingSince?: number;
}

interface RestartImpact {
  quorum: 'no_vote' | 'kept' | 'lost' | 'at_risk' | 'unknown';
  services: { name: string; others: number; interrupted: string[] }[];
  obstacle: string | null;
}

interface Settings {
  /** `files`: the upgrade is not finalized, so the cluster stores none yet. */
  source: 'cluster' | 'files';
  settings: { name: string; value: string | null; secret: boolean; host?: string }[];
}

interface SessionPage {
  sessions: SessionRow[];
  more: boolean;
}

interface SessionRow {
  id: string;
  name: string;
  node: string;
  ttl: string;
  behavior: string;
  expires_in_ms?: number | null;
  lock_delay_ms: number;
  checks: string[];
  locks: { key: string }[];
}

interface Member {
  name: string;
  role: string;
  voter: boolean;
  state?: 'alive' | 'unhealthy' | 'down';
  /** In log entries; `null` without a leader. */
  lag: number | null;
  behind_ms?: number | null;
}

interface ClusterStatus {
  cluster_id: string;
  node: { name: string; waiting?: string };
  leader: { name: string } | null;
  members: Member[];
  agents?: { count: number; silent: number };
  failure_tolerance: number;
}

/** A backup, or the test of one. */
interface BackupDone {
  time: string;
  index: number;
  bytes: number;
  node?: string;
  destination?: BackupDestination;
}

interface BackupDestination {
  location: string;
  /** Empty: not encrypted. */
  encryption: string;
}

interface Backups {
  saved?: BackupDone | null;
  verified?: BackupDone | null;
  /** The last one in the backup destination. */
  on_shelf?: BackupDone | null;
  destination?: BackupDestination;
  /** What the last successful test has read back. */
  restorable?: { from: string; until: string };
  failures?: { kind: string; node: string }[];
  servers?: { node: string; own_copy?: boolean }[];
  /** The servers that keep backups of their own. */
  server_copies?: { node: string; restorable: Backups['restorable'] | null }[];
  only_on_servers?: boolean;
  shared_directory?: string;
  saved_by_host?: { location: string; on_local_disk: boolean }[];
}

/** The sources of the permissions of a token or a role. */
interface Grants {
  Policies?: { Name: string }[];
  Roles?: { Name: string }[];
  ServiceIdentities?: { ServiceName: string }[];
  NodeIdentities?: { NodeName: string }[];
}

interface Token extends Grants {
  AccessorID: string;
  Description: string;
  ExpirationTime?: string;
}

interface Role extends Grants {
  Name: string;
}

interface Policy {
  Name: string;
  Description: string;
  /** Absent in lists. */
  Rules?: string;
  Datacenters?: string[];
}

/** `key_prefix` as the resource stands for every key that begins with the name. */
type Permission = [resource: string, access: string, name?: string];

interface RefusedRequest {
  accessor: string;
  from: string;
  missing: string;
  resource: string;
  name: string;
  prefix: boolean;
  access: string;
  times: number;
  last: string;
}
