use handstamp::Timer;

fn main() {
    let _ = Timer::after(std::time::Duration::ZERO, "charge");
}
