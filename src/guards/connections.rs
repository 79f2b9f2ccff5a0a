//! Guards that close a connection, or end a stream or a handshake.
//!
//! The server counts each connection that it closes, by [reason](crate::telemetry::metrics::CloseReason). Timeouts on a peer are measured
//! so that [a pause of this process](crate::util::silence) does not count. A limit that only refuses one request for its size is no guard.
//!
//! # Clients that do not read, or do not send
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
//! | unread responses | `api::limits::unread` | 512 MiB have stayed unread for 10 s, and this connection has the most | A slow or paused client holds little. A burst is read within the 10 s | `shortage_of_memory_closes_only_the_largest_holder`, `shortage_closes_the_largest_holder_of_overdue_bytes` | `paused_client_keeps_its_stream_and_delays_no_one`, `paused_watcher_gets_every_response`, `bursts_beyond_the_limit_close_no_connection` |
//! | stalled read over gRPC | `api::grpc::call` | A snapshot or large range pins the history, and none of it was read for 60 s | A slow reader makes progress. Other responses pin nothing, and wait. A client that pauses for longer cannot be told apart, and has to read again | `only_finite_streams_time_out_without_window`, `pinned_read_that_waits_for_room_is_abandoned_too` | `slow_reader_of_a_pinned_stream_is_not_abandoned`, `only_a_streamed_response_without_window_is_abandoned` |
//! | stalled read over the gateway | `api::transport::http1`, `api::transport::http2`, `api::gateway::websocket` | The same, on the client's own connection | The same | `stalled_snapshot_is_abandoned_over_each_protocol` | `slow_reader_of_a_snapshot_is_not_abandoned`, `paused_watcher_gets_every_response` |
//! | keepalive | `api::transport::keepalive` | No sign of life for the interval, nor for the timeout after a ping | The ping or its answer waits behind a transfer. Then bytes arrive, or a full socket drains | `pings_detect_a_dead_peer` | `reading_is_a_sign_of_life`, `slow_upload_is_answered` |
//! | no request | `api::transport`, `api::transport::http2` | No request line and no HTTP/2 preface within 10 s | A client that pauses after connecting has sent its preface | `silent_connection_times_out` | `client_may_pause_right_after_its_preface`, `own_pause_is_not_silence` |
//! | idle HTTP/1 connection | `api::transport::http1` | No request head for 5 minutes | A long response, such as a watch. The timer runs only between requests | `silent_connection_times_out` | `paused_watcher_gets_every_response` |
//! | unfinished gRPC message | `api::grpc::call`, `api::limits::arrival` | It has not grown by a 64th in 60 s | A slow upload keeps growing | `request_without_message_times_out`, `an_incomplete_message_times_out`, `trickle_does_not_keep_a_large_message` | `slow_upload_is_answered`, `large_message_arrives_over_a_slow_link` |
//! | unfinished JSON value | `api::gateway::requests` | The same | The same | `incomplete_body_times_out` | `slow_body_is_answered` |
//! | end of input over HTTP/1 | `api::transport::http1`, `api::gateway` | The client has closed its sending side during a watch, an observation, a lock or a campaign | netcat does so after each request. All other requests end by themselves, and are answered | `call_is_cancelled_when_client_disconnects` | `half_closed_request_is_answered`, `half_closed_call_is_answered` |
//! | dead server, in the client | `net::channel::liveness` | No sign of life after a ping, or on a full socket | The pong waits behind a large response. Then bytes arrive | `silent_server_fails_the_call_after_the_ping_timeout`, `full_socket_fails_only_without_progress` | `pong_may_wait_behind_a_slow_transfer` |
//!
//! # Clients that use too much
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
//! | too many connections | `api::transport` | The open connections have reached the limit | Many clients come and go. Only open connections count | `too_many_connections` | `connections_that_have_ended_do_not_count_towards_the_limit` |
//! | too many streams | `api::transport::http2` | More open streams than the advertised limit | Calls that were cancelled. They no longer count | `too_many_streams` | `cancelled_calls_do_not_close_the_connection` |
//! | unfinished messages | `api::limits` | Their bytes exceed the limit | A long-lived stream sends more in total. Complete messages no longer count | `unfinished_requests_are_counted` | `complete_messages_of_a_stream_are_no_longer_counted` |
//! | large headers | `api::transport::headers` | Headers that wait for the server may exceed their memory | Many requests with large tokens. They count only until they are accepted | `excess_headers_close_the_connection` | `many_requests_with_large_tokens_are_served` |
//! | endless header block | `api::transport::http2` | One block goes on far beyond the largest request | A token of several MiB. It ends within the limit | `continuation_flood` | `large_headers` |
//! | flood of resets | `api::transport::http2` | 16,384 calls were cancelled before the server accepted them | All calls of a client time out at once. It reads its responses, so the calls are accepted | `rapid_reset` | `cancelled_calls_do_not_close_the_connection`, `refused_calls_do_not_close_the_connection` |
//! | flood of empty frames | `api::transport::http2` | Over 100 empty DATA frames that follow no data | Some proxies send one after each message. Those do not count | `flood_of_empty_frames_closes_the_connection` | `empty_frame_after_each_message_is_no_flood` |
//! | protocol error | `api::transport::http2`, `api::transport::http1` | Bytes that HTTP forbids | Extensions are skipped. So are an odd authority, and frames that cross a GOAWAY | `protocol_errors_close_the_connection` | `extensions_and_disconnects_are_no_protocol_errors`, `any_authority_is_served`, `stream_opened_after_goaway_does_not_fail_calls_in_flight` |
//!
//! # The state of the server
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
//! | starting member | `api::transport` | A gRPC client connects before the member serves | A probe uses HTTP/1, and is answered | `starting_member_closes_grpc_connections` | `starting_member_answers_probes_and_serves_once_started` |
//! | stopping member | `api::transport` | Requests outlast the drain | A request that is merely in flight finishes in time | `stop_aborts_requests_after_drain_timeout` | `stop_drains_requests` |
//! | panic | `api::transport` | A handler of this connection has panicked | A malformed request gets an error | `panic_closes_only_its_connection` | `malformed_messages` |
//! | no leader | `api::watch` | The stream requires a leader, and three checks in a row found none | An election ends sooner | `lasting_lack_of_a_leader_ends_a_stream` | `elections_end_no_stream` |
//! | lost store, at a proxy | `proxy::watch` | The stream requires a leader, and the node has given up on the store | A restart of a server. The watch resumes | `stream_that_requires_a_leader_ends_when_the_store_is_lost` | `stream_outlasts_a_restart_of_the_store` |
//! | watch that cannot be created, at a proxy | `proxy::watch` | No server has confirmed it within 10 s | A restart or a failover ends sooner | `stream_ends_if_no_watch_can_be_created` | `stream_outlasts_a_restart_of_the_store` |
//! | expired token, at a proxy | `proxy::watch` | The store refuses the token when a watch resumes | A failover with a valid token, or without users | `watch_with_an_expired_token_continues_after_a_failover` | `stream_outlasts_a_restart_of_the_store` |
//!
//! # TLS
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
//! | handshake timeout | `net::tls::handshakes` | The handshake has waited 10 s for its client | It waits for our threads, or this process is paused. Neither counts | `silent_client_times_out`, `trickling_client_times_out` | `handshakes_that_wait_for_the_server_are_not_closed`, `own_pause_does_not_count_against_a_handshake` |
//! | too many handshakes | `net::tls::handshakes` | Over 512 wait for their clients, and this one has done so for 3 s | A fleet reconnects. It waits for our threads, or for one round trip | `excess_of_stalled_handshakes_is_closed_early` | `crowd_of_distant_clients_is_not_closed`, `handshakes_that_wait_for_the_server_are_not_closed` |
//! | refused certificate | `net::tls::verify` | No trusted CA has issued it, or its name is not allowed | The files are invalid while they are renewed. The old ones stay in use | `only_a_ca_signs_certificates`, `refused_client_receives_the_reason` | `certificates_are_renewed_without_a_restart` |
//! | peer's address | `net::tls::peer_address` | The certificate does not cover the caller's address | DNS is down. The last match still counts | `address_must_match_a_name` | `last_match_counts_while_dns_is_silent` |
//! | revoked certificate | `net::tls::accept` | The changed files refuse the certificate of an open connection | The files change for another CA or certificate. Each connection is verified again | `revoked_clients_are_refused` | `connection_ends_with_its_ca_but_not_with_another_change` |
//! | revoked node | `net::tls::node` | The node was removed, or its CA is retired | The CA rotates. A node that knows the token would get a new certificate anyway | `removal_invalidates_certificate_and_connections` | `connections_end_with_their_ca_unless_their_node_knows_the_token` |
//!
//! # Peers
//! | guard | module | evidence | harmless cause, and how it differs | fires | stays quiet |
//! |---|---|---|---|---|---|
//! | silent stream | `net::peer::link::stream` | No byte for 4 to 14 ping intervals, depending on the lane | A ping waits behind a transfer, whose bytes count. A pause of this process counts as one interval. Idle lanes of old releases send no pings | `idle_streams_stay_open_and_silent_ones_close`, `idle_lane_that_is_dropped_silently_is_closed` | `slow_transfer_outlasts_its_limit_and_delays_no_control_call`, `own_pause_closes_no_stream`, `idle_lane_of_an_earlier_release_may_be_silent` |
//! | blocked direction | `net::peer::link` | All streams that one side has dialed are quiet, while one of the other side works | One lane is slow. Then another of the same side works | `blocked_lane_is_replaced_soon_while_the_other_origin_works` | `silent_lane_is_kept_while_its_origin_works` |
//! | half-open stream | `net::peer::link` | The member reports that it lacks this lane, and the stream is quiet | The lane is merely idle. Then the member has it too | `half_open_idle_stream_is_closed` | `idle_lane_that_is_dropped_silently_is_closed` |
//! | silent unary channel | `net::channel::peer` | A call has timed out, and none was answered for 2 s | One slow call among answered ones | `channel_without_any_response_is_closed` | `late_calls_among_answered_ones_leave_the_channel_open` |
//! | missing or invalid hello | `net::peer::handshake` | The first frame is late, or is no hello | This process was paused. The hello is then read first | `bad_handshakes_end_without_a_link` | `hello_is_read_after_an_own_pause` |
//! | oversized frame | `net::peer::frame` | Its header announces more than any member sends | A large frame arrives in many chunks | `oversized_frame_is_refused_by_its_header` | `frames_survive_any_chunking` |
//! | wrong ids | `api::peer::admission` | Another cluster, member or data directory, or a removed member | A new member calls before this one knows it. Unknown ids are not compared | `calls_with_wrong_ids_are_refused`, `member_is_notified_when_no_longer_admitted` | `caller_that_is_not_known_yet_is_admitted` |
//! | second process of a member | `net::peer::link` | The first process still answers a call | The member has restarted. Then the old stream closes | `second_process_is_refused_until_the_first_is_gone` | `restarted_member_is_not_taken_for_a_copy` |
//! | too many unlisted callers | `net::peer` | 64 callers that are no members are connected | Members come and go. Only connected strangers count | `excess_of_unlisted_callers_is_refused` | `members_and_departed_callers_do_not_count_as_unlisted` |
