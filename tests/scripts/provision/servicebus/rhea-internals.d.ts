// The parts of rhea's objects that the fake uses. rhea's own typings omit most of what a broker needs.

import type { AmqpError, Message, Typed } from 'rhea';

export interface Terminus {
  address?: string;
  filter?: Record<string, unknown>;
}

export interface Connection {
  find_sender(matches: (link: Link) => boolean): Link | undefined;
  /** Schedules the writing of pending frames. */
  _register(): void;
}

export interface Session {
  outgoing: { available(): number };
  is_open(): boolean;
  output(frame: unknown): void;
}

export interface Delivery {
  id: number;
  settled: boolean;
  remote_settled: boolean;
  remote_state?: { error?: { info?: { DeadLetterReason?: string } } };
  update(settled: boolean, state: unknown): void;
}

export interface Link {
  connection: Connection;
  session: Session;
  /** The peer's attach frame supplies these. */
  source?: Terminus;
  target?: Terminus;
  properties?: Record<string, unknown>;
  snd_settle_mode: number;
  rcv_settle_mode: number;
  credit: number;
  delivery_count: number;
  local: { attach: { source: unknown; target: unknown; properties?: Record<string, Typed> } };
  /** rhea writes an attach frame for each open request. */
  state: { open_requests: number };
  close(error: AmqpError): void;
  is_open(): boolean;
  is_receiver(): boolean;
  send(message: Message | Buffer, tag?: Buffer, format?: number): Delivery;
  set_drained(isDrained: boolean): void;
  set_source(source: Terminus): void;
  set_target(target: Terminus): void;
}

/** An event has only the members that apply to it. */
export interface Context {
  connection: Connection;
  session: Session;
  sender: Link;
  receiver: Link;
  delivery: Delivery;
  /** rhea decodes only the default format. */
  message: Message | Buffer;
}
